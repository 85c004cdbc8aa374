//! The address of the API server, and this node's credentials.
//!
//! They are read again for each connection, because tokens and certificates on disk are replaced
//! while kube-vip runs.

use super::tls::{Certificate, PrivateKey, parse_certificates, parse_private_key};
use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine};
use kube_vip_common::os_error::OsError;
use kube_vip_common::url::HttpUrl;
use serde_json::Value;
use std::fs::read_to_string;
use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};

/// Directory with a Pod's credentials.
const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The certificate of every API server is valid for this name too.
const API_SERVER_NAME: &str = "kubernetes";

/// Where the server's address and the credentials come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApiAccessSource {
    /// The service account of the Pod that kube-vip runs in.
    Pod {
        account: PathBuf,
        /// Host and port of the API inside the cluster.
        server: (String, u16),
    },
    Kubeconfig(PathBuf),
}

/// Nothing says where the API server is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("kube-vip doesn't run in a Pod, and no kubeconfig is set")]
pub struct NoApiAccess;

/// Why the credentials or the server's address can't be used. "It" is the file that has them.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error(transparent)]
    Unreadable(#[from] OsError),
    #[error("{}: {}", .0.display(), .1)]
    InFile(PathBuf, Box<Self>),
    #[error("{0}")]
    Syntax(String),
    #[error("it has no {0}")]
    Missing(&'static str),
    #[error("it has no {kind} {name:?} in {kind}s")]
    NoEntry { kind: &'static str, name: String },
    #[error("its server {0:?} is not a URL like https://10.0.0.1:6443")]
    Url(String),
    #[error("its {0}-data is not valid base64")]
    Base64(&'static str),
    #[error(
        "its user has `{0}`, which is not supported: use client-certificate and client-key, token or tokenFile. \
         To get a service account's token, run: kubectl -n kube-system create token kube-vip"
    )]
    Unsupported(&'static str),
    #[error("its user has neither client-certificate with client-key, nor token or tokenFile")]
    NoCredentials,
    /// The name of a certificate or key, and what TLS says about it.
    #[error("can't use the {0}: {1}")]
    Tls(&'static str, String),
}

impl ApiAccessSource {
    /// Returns the source for a Pod, from its environment variables. Returns `None` outside of a
    /// Pod.
    pub fn from_pod(env: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let port = env("KUBERNETES_SERVICE_PORT").and_then(|port| port.parse().ok()).unwrap_or(443);
        let server = (env("KUBERNETES_SERVICE_HOST")?, port);
        Some(Self::Pod { account: SERVICE_ACCOUNT_DIR.into(), server })
    }

    /// Returns `kubeconfig` as the source, or else the Pod that kube-vip runs in.
    ///
    /// # Errors
    /// There is neither.
    pub fn from_kubeconfig_or_pod(kubeconfig: Option<&Path>) -> Result<Self, NoApiAccess> {
        let pod = || Self::from_pod(|name| std::env::var(name).ok());
        kubeconfig.map(|path| Self::Kubeconfig(path.to_owned())).or_else(pod).ok_or(NoApiAccess)
    }
}

/// Returns the namespace of this Pod. `None` without a service account.
pub fn pod_namespace() -> Option<String> {
    let text = read_to_string(Path::new(SERVICE_ACCOUNT_DIR).join("namespace")).ok()?;
    Some(text.trim().to_owned())
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiServer {
    pub host: String,
    pub port: u16,
    /// The name that its certificate must be valid for.
    pub certificate_name: String,
}

/// Everything needed to connect.
#[derive(Debug)]
pub struct ApiAccess {
    /// The servers, in the order in which to try them.
    pub servers: Vec<ApiServer>,
    pub roots: Vec<Certificate>,
    pub certificate: Option<(Vec<Certificate>, PrivateKey)>,
    pub token: Option<String>,
}

impl ApiAccess {
    /// Reads the credentials. `super_admin`: use `super-admin.conf` beside the kubeconfig, if it
    /// exists.
    ///
    /// # Errors
    /// What is missing or invalid.
    pub fn read(source: &ApiAccessSource, super_admin: bool) -> Result<Self, AccessError> {
        match source {
            ApiAccessSource::Pod { account, server } => read_service_account(account, server),
            ApiAccessSource::Kubeconfig(path) => {
                match super_admin_file(path).filter(|_| super_admin) {
                    Some(path) => read_kubeconfig(&path),
                    None => read_kubeconfig(path),
                }
            }
        }
    }
}

/// Returns the `super-admin.conf` beside `admin.conf`, if it exists.
///
/// While `kubeadm init` runs, `admin.conf` has no permissions yet, but `super-admin.conf` has all
/// of them.
pub fn super_admin_file(path: &Path) -> Option<PathBuf> {
    let super_admin = path.with_file_name("super-admin.conf");
    (path.file_name()? == "admin.conf" && super_admin.is_file()).then_some(super_admin)
}

/// Returns the servers to try. The one on this machine is first, because it works even before the
/// cluster's own addresses do.
fn list_servers(host: &str, port: u16, name: &str) -> Vec<ApiServer> {
    let server = |host: &str, port, name: &str| ApiServer {
        host: host.into(),
        port,
        certificate_name: name.into(),
    };
    let mut list = vec![server("127.0.0.1", 6443, API_SERVER_NAME)];
    list.extend((host != "127.0.0.1" || port != 6443).then(|| server(host, port, name)));
    list
}

fn read_service_account(
    account: &Path,
    (host, port): &(String, u16),
) -> Result<ApiAccess, AccessError> {
    let roots =
        parse_certificates("service account's ca.crt", &read_file(&account.join("ca.crt"))?)?;
    let token = Some(read_file(&account.join("token"))?.trim().to_owned());
    Ok(ApiAccess { servers: list_servers(host, *port, host), roots, certificate: None, token })
}

fn read_file(path: &Path) -> Result<String, AccessError> {
    Ok(read_to_string(path).map_err(|e| OsError::for_file("read", path, e))?)
}

fn read_kubeconfig(path: &Path) -> Result<ApiAccess, AccessError> {
    let folder = path.parent().unwrap_or(Path::new("/"));
    let read = serde_saphyr::from_str(&read_file(path)?)
        // An excerpt could show a key.
        .map_err(|error| AccessError::Syntax(error.without_snippet().to_string()))
        .and_then(|root| parse_kubeconfig(&root, folder));
    read.map_err(|why| AccessError::InFile(path.to_owned(), why.into()))
}

fn parse_kubeconfig(root: &Value, folder: &Path) -> Result<ApiAccess, AccessError> {
    let current =
        get_text(root, "current-context").ok_or(AccessError::Missing("current-context"))?;
    let context = find_entry(root, "context", current)?;
    let cluster = find_entry(root, "cluster", get_text(context, "cluster").unwrap_or_default())?;
    let user = find_entry(root, "user", get_text(context, "user").unwrap_or_default())?;
    let (host, port) = parse_server_url(
        get_text(cluster, "server").ok_or(AccessError::Missing("server in its cluster"))?,
    )?;
    if let Some(key) =
        ["exec", "auth-provider", "username"].into_iter().find(|key| !user[key].is_null())
    {
        return Err(AccessError::Unsupported(key));
    }
    let read = |node, key| read_data_or_file(node, key, folder);
    let roots = read(cluster, "certificate-authority")?.ok_or(AccessError::Missing(
        "certificate-authority, which is needed to verify the server",
    ))?;
    let token = match get_text(user, "token") {
        Some(token) => Some(token.to_owned()),
        None => get_text(user, "tokenFile")
            .map(|path| read_file(&folder.join(path)))
            .transpose()?
            .map(|token| token.trim().to_owned()),
    };
    let certificate = match (read(user, "client-certificate")?, read(user, "client-key")?) {
        (Some(chain), Some(key)) => {
            Some((parse_certificates("client-certificate", &chain)?, parse_private_key(&key)?))
        }
        _ => None,
    };
    if token.is_none() && certificate.is_none() {
        return Err(AccessError::NoCredentials);
    }
    Ok(ApiAccess {
        servers: list_servers(&host, port, get_text(cluster, "tls-server-name").unwrap_or(&host)),
        roots: parse_certificates("certificate-authority", &roots)?,
        certificate,
        token,
    })
}

/// Returns the decoded `KEY-data`, or the contents of the file in `KEY`.
fn read_data_or_file(
    node: &Value,
    key: &'static str,
    folder: &Path,
) -> Result<Option<String>, AccessError> {
    if let Some(data) = get_text(node, &format!("{key}-data")) {
        let bytes = decode_base64(data).and_then(|bytes| String::from_utf8(bytes).ok());
        return bytes.map(Some).ok_or(AccessError::Base64(key));
    }
    get_text(node, key).map(|path| read_file(&folder.join(path))).transpose()
}

/// Decodes base64 (RFC 4648 §4) and ignores line ends. Returns `None` if the text is something
/// else.
pub fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let digits: String = text.split_ascii_whitespace().collect();
    BASE64_STANDARD_NO_PAD.decode(digits.trim_end_matches('=')).ok()
}

fn get_text<'a>(node: &'a Value, key: &str) -> Option<&'a str> {
    node[key].as_str().filter(|text| !text.is_empty())
}

/// Finds an entry by its name in one of the lists in a kubeconfig.
fn find_entry<'a>(
    root: &'a Value,
    kind: &'static str,
    name: &str,
) -> Result<&'a Value, AccessError> {
    let mut entries = root[format!("{kind}s")].as_array().into_iter().flatten();
    let entry = entries.find(|entry| entry["name"] == name).and_then(|entry| entry.get(kind));
    entry.ok_or_else(|| AccessError::NoEntry { kind, name: name.into() })
}

/// Returns host and port of a URL like `https://10.0.0.1:6443`.
fn parse_server_url(server: &str) -> Result<(String, u16), AccessError> {
    let url = HttpUrl::parse(server).filter(|url| {
        let has_valid_host = !url.host.contains(':') || url.host.parse::<Ipv6Addr>().is_ok();
        url.is_https
            && !url.host.is_empty()
            && has_valid_host
            && url.path.trim_matches('/').is_empty()
    });
    let url = url.ok_or_else(|| AccessError::Url(server.into()))?;
    Ok((url.host.to_owned(), url.port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_addresses_with_a_port() {
        for (server, host, port) in [
            ("https://10.0.0.1:6443", "10.0.0.1", 6443),
            ("https://api.lan", "api.lan", 443),
            ("https://[fd00::1]:6443/", "fd00::1", 6443),
            ("https://[fd00::1]", "fd00::1", 443),
        ] {
            assert_eq!(parse_server_url(server).ok(), Some((host.to_owned(), port)));
        }
        for server in ["http://10.0.0.1:6443", "https://", "https://a:b", "https://a/path"] {
            assert!(parse_server_url(server).is_err(), "{server}");
        }
    }

    #[test]
    #[cfg(feature = "enabled")]
    fn errors_say_what_is_missing_in_a_kubeconfig() {
        let file = |user: &str, cluster: &str| {
            format!(
                "current-context: c\ncontexts: [{{name: c, context: {{cluster: k, user: u}}}}]\n\
                 clusters: [{{name: k, cluster: {{{cluster}}}}}]\nusers: [{{name: u, user: {{{user}}}}}]\n"
            )
        };
        let server = "server: \"https://10.0.0.1:6443\"";
        let ca = format!("{server}, certificate-authority-data: eA==");
        for (text, why) in [
            ("a: b".to_owned(), "no current-context"),
            ("current-context: c".to_owned(), "no context \"c\" in contexts"),
            (file("token: t", "a: b"), "no server"),
            (file("token: t", server), "no certificate-authority"),
            (file("token: t", &ca), "contains no certificate"),
            (file("a: b", &ca), "neither client-certificate"),
            (file("exec: {command: aws}", &ca), "`exec`, which is not supported"),
            (
                file("token: t", &format!("{server}, certificate-authority-data: \"?\"")),
                "not valid base64",
            ),
            (
                file("token: t", &format!("{server}, certificate-authority: /nowhere/ca.crt")),
                "can't read /nowhere/ca.crt",
            ),
        ] {
            let error =
                parse_kubeconfig(&serde_saphyr::from_str(&text).expect("YAML"), Path::new("/"))
                    .expect_err(why)
                    .to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn the_local_server_comes_before_the_clusters_address() {
        let env = |name: &str| (name == "KUBERNETES_SERVICE_HOST").then(|| "10.96.0.1".to_owned());
        let Some(ApiAccessSource::Pod { server, .. }) = ApiAccessSource::from_pod(env) else {
            panic!("a Pod")
        };
        assert_eq!(server, ("10.96.0.1".to_owned(), 443));
        assert_eq!(ApiAccessSource::from_pod(|_| None), None);
        let hosts = |host, port| {
            list_servers(host, port, host)
                .into_iter()
                .map(|s| (s.host, s.certificate_name))
                .collect::<Vec<_>>()
        };
        let local = ("127.0.0.1".to_owned(), "kubernetes".to_owned());
        assert_eq!(
            hosts("10.96.0.1", 443),
            [local.clone(), ("10.96.0.1".to_owned(), "10.96.0.1".to_owned())]
        );
        assert_eq!(hosts("127.0.0.1", 6443), [local]);
    }

    #[test]
    fn base64_is_decoded_as_in_the_rfc() {
        for (text, bytes) in
            [("", ""), ("Zg==", "f"), ("Zm8=", "fo"), ("Zm9v", "foo"), ("Zm9v\nYmFy\n", "foobar")]
        {
            assert_eq!(decode_base64(text).as_deref(), Some(bytes.as_bytes()));
        }
        assert_eq!(decode_base64("Zm9v?"), None);
    }
}
