//! TLS connections on this thread's reactor. rustls does the work, and this module passes the
//! bytes.

use super::access::{AccessError, ApiAccess};
use kube_vip_sys::reactor::AsyncFd;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// An X.509 certificate.
pub type Certificate = CertificateDer<'static>;
/// The key of a client certificate.
pub type PrivateKey = PrivateKeyDer<'static>;
/// The settings for a connection.
pub type TlsConfig = Arc<ClientConfig>;

fn unusable(name: &'static str, why: impl ToString) -> AccessError {
    AccessError::Tls(name, why.to_string())
}

/// `name` is for the error.
pub(super) fn parse_certificates(
    name: &'static str,
    pem: &str,
) -> Result<Vec<Certificate>, AccessError> {
    match CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(list) if !list.is_empty() => Ok(list),
        Ok(_) => Err(unusable(name, "it contains no certificate")),
        Err(e) => Err(unusable(name, format!("it is not in PEM format ({e})"))),
    }
}

pub(super) fn parse_private_key(pem: &str) -> Result<PrivateKey, AccessError> {
    PrivateKey::from_pem_slice(pem.as_bytes()).map_err(|e| unusable("client-key", e))
}

/// Creates the TLS settings: this node's certificate, and the authorities that it trusts.
///
/// # Errors
/// A certificate or key can't be used.
pub(super) fn client_config(access: &ApiAccess) -> Result<TlsConfig, AccessError> {
    let mut roots = RootCertStore::empty();
    for root in &access.roots {
        roots.add(root.clone()).map_err(|e| unusable("cluster's certificate authority", e))?;
    }
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| unusable("versions of TLS", e))?
        .with_root_certificates(roots);
    let mut config = match &access.certificate {
        None => builder.with_no_client_auth(),
        Some((chain, key)) => builder
            .with_client_auth_cert(chain.clone(), key.clone_key())
            .map_err(|e| unusable("client certificate", e))?,
    };
    config.resumption = Resumption::disabled(); // useless, because these settings are only used for one connection
    Ok(Arc::new(config))
}

#[expect(
    deprecated,
    reason = "deprecated only because it lacks post-quantum algorithms; the provider that has them is five times as large"
)]
fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Creates TLS settings that accept any certificate.
///
/// Only for health checks of a server on this machine: nothing secret is sent there.
///
/// # Errors
/// No version of TLS is available.
pub fn unverified_client_config() -> io::Result<TlsConfig> {
    // shared, so that later handshakes can resume a session and are shorter
    static CONFIG: OnceLock<TlsConfig> = OnceLock::new();
    if let Some(config) = CONFIG.get() {
        return Ok(config.clone());
    }
    let provider = crypto_provider();
    let builder =
        ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
    let builder = builder.map_err(io::Error::other)?.dangerous();
    let config = builder
        .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate(provider)))
        .with_no_client_auth();
    Ok(CONFIG.get_or_init(|| Arc::new(config)).clone())
}

#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[derive(Debug)]
pub struct TlsStream {
    io: AsyncFd<TcpStream>,
    tls: ClientConnection,
}

impl TlsStream {
    /// Connects and verifies the server's certificate.
    ///
    /// # Errors
    /// Those of connect(2), or what is wrong with the certificate.
    pub async fn connect(to: SocketAddr, name: &str, config: TlsConfig) -> io::Result<Self> {
        let socket =
            Socket::new(Domain::for_address(to), Type::STREAM.cloexec(), Some(Protocol::TCP))?;
        socket.set_tcp_nodelay(true)?;
        // A watch may be silent for minutes, so the kernel checks that the server is still there.
        socket.set_tcp_keepalive(
            &TcpKeepalive::new()
                .with_time(TCP_KEEPALIVE_INTERVAL)
                .with_interval(TCP_KEEPALIVE_INTERVAL)
                .with_retries(3),
        )?;
        Self::start(AsyncFd::connect(socket, to).await?, name, config).await
    }

    /// Does the handshake on a connection.
    ///
    /// # Errors
    /// The connection has ended, or something is wrong with the certificate.
    pub async fn start(
        io: AsyncFd<std::net::TcpStream>,
        name: &str,
        config: TlsConfig,
    ) -> io::Result<Self> {
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let mut stream =
            Self { io, tls: ClientConnection::new(config, name).map_err(io::Error::other)? };
        while stream.tls.is_handshaking() {
            stream.flush().await?;
            if stream.tls.is_handshaking() && stream.receive_tls().await? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        stream.flush().await?;
        Ok(stream)
    }

    /// Sends all bytes.
    ///
    /// # Errors
    /// The connection has ended.
    pub async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut rest = bytes;
        while !rest.is_empty() {
            let n = self.tls.writer().write(rest)?; // accepts at most 64 KiB
            rest = &rest[n..];
            self.flush().await?;
        }
        Ok(())
    }

    /// Waits for data and appends it to `buffer`. Returns false at the end of the connection.
    ///
    /// # Errors
    /// The connection broke.
    pub async fn read(&mut self, buffer: &mut Vec<u8>) -> io::Result<bool> {
        loop {
            let length_before = buffer.len();
            match self.tls.reader().read_to_end(buffer) {
                _ if buffer.len() > length_before => return Ok(true),
                Ok(_) => return Ok(false),
                // the caller knows how long a response should be
                Err(e) if e.kind() == ErrorKind::UnexpectedEof => return Ok(false),
                Err(e) if e.kind() != ErrorKind::WouldBlock => return Err(e),
                Err(_) => {}
            }
            self.receive_tls().await?;
            self.flush().await?; // rustls may have to answer the server, for example to exchange new keys
        }
    }

    async fn receive_tls(&mut self) -> io::Result<usize> {
        let Self { io, tls } = self;
        let n = io.read_with(|mut socket| tls.read_tls(&mut socket)).await?;
        if let Err(e) = tls.process_new_packets() {
            let _ = self.flush().await; // tells the server why
            return Err(io::Error::other(e));
        }
        Ok(n)
    }

    async fn flush(&mut self) -> io::Result<()> {
        let Self { io, tls } = self;
        while tls.wants_write() {
            io.write_with(|mut socket| tls.write_tls(&mut socket)).await?;
        }
        Ok(())
    }
}

const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
