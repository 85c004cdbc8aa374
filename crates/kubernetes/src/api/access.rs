//! The addresses of the API servers, and this node's credentials.

use super::error::ApiError;
use kube::config::{Config, KubeConfigOptions, Kubeconfig};
use std::fs::read_to_string;
use std::path::{Path, PathBuf};

/// Directory with a Pod's credentials.
const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Where the server's address and the credentials come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApiAccessSource {
    /// The service account of the Pod that kube-vip runs in.
    Pod,
    Kubeconfig(PathBuf),
}

/// Nothing says where the API server is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("kube-vip doesn't run in a Pod, and no kubeconfig is set")]
pub struct NoApiAccess;

impl ApiAccessSource {
    /// Returns `kubeconfig` as the source, or else the Pod that kube-vip runs in.
    ///
    /// # Errors
    /// There is neither.
    pub fn from_kubeconfig_or_pod(kubeconfig: Option<&Path>) -> Result<Self, NoApiAccess> {
        let pod = std::env::var_os("KUBERNETES_SERVICE_HOST").map(|_| Self::Pod);
        kubeconfig.map(|path| Self::Kubeconfig(path.to_owned())).or(pod).ok_or(NoApiAccess)
    }

    /// Reads the credentials. Tokens and certificates on disk are replaced while kube-vip runs.
    pub(crate) async fn read(&self) -> Result<Config, ApiError> {
        let Self::Kubeconfig(path) = self else {
            return Config::incluster().map_err(|e| {
                ApiError::no_response(format!(
                    "can't use the account in {SERVICE_ACCOUNT_DIR}: {e}"
                ))
            });
        };
        // A syntax error would quote the file, which has a key.
        let file = Kubeconfig::read_from(path).map_err(|_| {
            let why =
                read_to_string(path).err().map_or("it is not valid".into(), |e| e.to_string());
            ApiError::no_response(format!("can't use the kubeconfig {}: {why}", path.display()))
        })?;
        let mut config =
            Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
        // kube would keep the end of the line.
        if let Some(file) = config.auth_info.token_file.take() {
            config.auth_info.token = Some(read_to_string(file)?.trim().into());
        }
        Ok(config)
    }
}

/// Returns the namespace of this Pod. `None` without a service account.
pub fn pod_namespace() -> Option<String> {
    let text = read_to_string(Path::new(SERVICE_ACCOUNT_DIR).join("namespace")).ok()?;
    Some(text.trim().to_owned())
}
