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
    /// The current context of this file.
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
        match kubeconfig {
            Some(path) => Ok(Self::Kubeconfig(path.to_owned())),
            None if std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() => Ok(Self::Pod),
            None => Err(NoApiAccess),
        }
    }

    /// Reads the server's address and the credentials. Nothing is cached, because other programs
    /// replace tokens and certificates on disk while kube-vip runs.
    pub(crate) async fn read(&self) -> Result<Config, ApiError> {
        match self {
            Self::Pod => read_service_account(),
            Self::Kubeconfig(path) => read_kubeconfig(path).await,
        }
    }
}

fn read_service_account() -> Result<Config, ApiError> {
    Config::incluster().map_err(|error| {
        ApiError::no_response(format!("can't use the account in {SERVICE_ACCOUNT_DIR}: {error}"))
    })
}

async fn read_kubeconfig(path: &Path) -> Result<Config, ApiError> {
    let Ok(file) = Kubeconfig::read_from(path) else {
        // The error of `read_from` isn't shown, because it may quote the file, which contains a
        // private key. The file is read a second time only to find a harmless explanation: if the
        // file is readable, its content must have been invalid.
        let why = match read_to_string(path) {
            Ok(_) => "the file is not valid".to_owned(),
            Err(error) => error.to_string(),
        };
        let message = format!("can't use the kubeconfig {}: {why}", path.display());
        return Err(ApiError::no_response(message));
    };
    let mut config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;

    // Read and trim the token here, because the `kube` crate would treat the file's final line
    // break as a part of the token.
    if let Some(token_file) = config.auth_info.token_file.take() {
        config.auth_info.token = Some(read_to_string(token_file)?.trim().into());
    }
    Ok(config)
}

/// Returns the namespace of this Pod. `None` without a service account.
pub fn pod_namespace() -> Option<String> {
    let text = read_to_string(Path::new(SERVICE_ACCOUNT_DIR).join("namespace")).ok()?;
    Some(text.trim().to_owned())
}
