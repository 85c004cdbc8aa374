//! Stands in for `tls.rs` in the programs without TLS, whose cryptography needs a C compiler.
//!
//! No connection can be made.

use super::access::{AccessError, ApiAccess};
use std::io;
use std::net::SocketAddr;

fn no_tls() -> AccessError {
    AccessError::Tls("credentials", "this program was built without TLS".into())
}

pub type Certificate = Vec<u8>;
pub type PrivateKey = Vec<u8>;

#[derive(Clone, Debug)]
pub struct TlsConfig;

#[derive(Debug)]
pub enum TlsStream {}

pub(super) fn parse_certificates(_: &str, _: &str) -> Result<Vec<Certificate>, AccessError> {
    Err(no_tls())
}

pub(super) fn parse_private_key(_: &str) -> Result<PrivateKey, AccessError> {
    Err(no_tls())
}

pub(super) fn client_config(access: &ApiAccess) -> Result<TlsConfig, AccessError> {
    let _ = &access.certificate; // only TLS has a use for it
    Err(no_tls())
}

pub fn unverified_client_config() -> io::Result<TlsConfig> {
    Err(io::ErrorKind::Unsupported.into())
}

impl TlsStream {
    pub async fn connect(_: SocketAddr, _: &str, _: TlsConfig) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub async fn start(
        _: kube_vip_sys::reactor::AsyncFd<std::net::TcpStream>,
        _: &str,
        _: TlsConfig,
    ) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub async fn write(&mut self, _: &[u8]) -> io::Result<()> {
        match *self {}
    }

    pub async fn read(&mut self, _: &mut Vec<u8>) -> io::Result<bool> {
        match *self {}
    }
}
