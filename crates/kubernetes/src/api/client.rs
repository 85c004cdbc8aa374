//! Sends one request at a time, over one connection that stays open.

use super::access::{AccessError, ApiAccess, ApiAccessSource, ApiServer, super_admin_file};
use super::error::ApiError;
use super::http::{self, ApiRequest, ApiResponse, InvalidResponse, ResponseBody, ResponseHead};
use super::tls::{self, TlsStream};
use kube_vip_sys::clock::Instant;
use kube_vip_sys::name_lookup;
use kube_vip_sys::runtime::{self, now};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

/// An idle connection is replaced after this time, because the server may close it at any moment.
const MAX_IDLE_TIME: Duration = Duration::from_secs(30);
/// How long to wait for the TLS handshake before trying the next server.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// No response to kube-vip's requests is longer.
const MAX_API_RESPONSE_BYTES: usize = 32 << 20;

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error(transparent)]
    Access(#[from] AccessError),
    /// Has the reason for each server.
    #[error("can't reach the API server: {}", .0.join("; "))]
    Unreachable(Vec<String>),
    #[error("no answer within {} ms", .0.as_millis())]
    Timeout(Duration),
    #[error("the connection to the API server broke: {0}")]
    Broken(#[from] io::Error),
    #[error("the API server closed the connection before its response was complete")]
    Closed,
    #[error(transparent)]
    Invalid(#[from] InvalidResponse),
    #[error("the API server's response is longer than {} MiB", MAX_API_RESPONSE_BYTES >> 20)]
    TooLong,
}

impl From<ConnectionError> for ApiError {
    fn from(error: ConnectionError) -> Self {
        Self::no_response(error)
    }
}

/// A client for the API server. It reads certificates, keys and tokens again for each connection.
#[derive(Debug)]
pub struct ApiClient {
    source: ApiAccessSource,
    /// The addresses that kube-vip moves. Servers there are never used, because the response may
    /// decide which node has the address.
    floating: Vec<IpAddr>,
    /// Index of the server to try first. It changes after each failure.
    first_server: usize,
    /// Use `super-admin.conf`, because `admin.conf` has no permissions while `kubeadm init` runs.
    uses_super_admin: bool,
    connection: Option<ApiConnection>,
}

#[derive(Debug)]
struct ApiConnection {
    stream: TlsStream,
    unread: Vec<u8>,
    host: String,
    token: Option<String>,
    last_used: Instant,
    /// The response to the last request hasn't been read completely.
    is_busy: bool,
}

impl ApiClient {
    /// Creates a client. It connects with the first request.
    pub fn new(source: ApiAccessSource, floating: &[IpAddr]) -> Self {
        Self {
            source,
            floating: floating.to_vec(),
            first_server: 0,
            uses_super_admin: false,
            connection: None,
        }
    }

    /// Sends a request and waits up to `limit` for the whole response.
    ///
    /// After an error, the server may or may not have executed the request.
    ///
    /// # Errors
    /// Why there is no response.
    pub async fn send_request(
        &mut self,
        request: &ApiRequest,
        limit: Duration,
    ) -> Result<ApiResponse, ApiError> {
        let response = runtime::timeout(limit, self.read_response(request)).await;
        response
            .unwrap_or(Err(ConnectionError::Timeout(limit)))
            .inspect_err(|_| self.drop_connection())
            .map_err(ApiError::from)
    }

    /// Closes the connection. The next one tries another server first.
    fn drop_connection(&mut self) {
        self.connection = None;
        self.first_server += 1;
    }

    async fn read_response(
        &mut self,
        request: &ApiRequest,
    ) -> Result<ApiResponse, ConnectionError> {
        let ResponseHead { status, retry_after, closes_connection, mut body } =
            self.open_response(request).await?;
        let mut response = Vec::new();
        while !self.read_body(&mut body, &mut response).await? {
            if response.len() > MAX_API_RESPONSE_BYTES {
                return Err(ConnectionError::TooLong);
            }
        }
        if closes_connection {
            self.connection = None;
        }
        Ok(ApiResponse { status, retry_after, body: response })
    }

    /// Sends a request and returns the head of the response.
    ///
    /// Tries a second time if the token may have expired, or if `super-admin.conf` may have more
    /// permissions.
    pub(super) async fn open_response(
        &mut self,
        request: &ApiRequest,
    ) -> Result<ResponseHead, ConnectionError> {
        let head = self.try_request(request).await?;
        let try_super_admin = head.status == 403
            && !self.uses_super_admin
            && matches!(&self.source, ApiAccessSource::Kubeconfig(f) if super_admin_file(f).is_some());
        if head.status != 401 && !try_super_admin {
            return Ok(head);
        }
        self.uses_super_admin |= try_super_admin;
        self.connection = None;
        self.try_request(request).await
    }

    async fn try_request(&mut self, request: &ApiRequest) -> Result<ResponseHead, ConnectionError> {
        // If the caller didn't wait for the last response, the next one to read would be that one.
        self.connection.take_if(|connection| {
            connection.is_busy || now() - connection.last_used > MAX_IDLE_TIME
        });
        if self.connection.is_none() {
            self.connection = Some(self.connect().await?);
        }

        let connection = self.connection.as_mut().ok_or(ConnectionError::Closed)?;
        connection.is_busy = true;
        connection
            .stream
            .write(request.to_http(&connection.host, connection.token.as_deref()).as_bytes())
            .await?;
        loop {
            if let Some(head) = http::parse_head(&mut connection.unread)? {
                return Ok(head);
            }
            if !connection.stream.read(&mut connection.unread).await? {
                return Err(ConnectionError::Closed);
            }
        }
    }

    /// Appends the next part of a body to `content`. Returns true if that was the last one.
    pub(super) async fn read_body(
        &mut self,
        body: &mut ResponseBody,
        content: &mut Vec<u8>,
    ) -> Result<bool, ConnectionError> {
        let connection = self.connection.as_mut().ok_or(ConnectionError::Closed)?;
        connection.last_used = now();
        let length_before = content.len();
        if body.read_available(&mut connection.unread, content)? {
            connection.is_busy = false;
            return Ok(true);
        }
        if content.len() > length_before {
            return Ok(false);
        }
        match connection.stream.read(&mut connection.unread).await? {
            true => Ok(false),
            false if *body == ResponseBody::UntilClosed => Ok(true),
            false => Err(ConnectionError::Closed),
        }
    }

    async fn connect(&mut self) -> Result<ApiConnection, ConnectionError> {
        let (source, uses_super_admin) = (self.source.clone(), self.uses_super_admin);
        let access = runtime::run_blocking(move || ApiAccess::read(&source, uses_super_admin))
            .await
            .map_err(io::Error::other)??;
        let config = tls::client_config(&access)?;
        let mut problems = Vec::new();
        for offset in 0..access.servers.len() {
            let server = &access.servers[(self.first_server + offset) % access.servers.len()];
            match self.connect_to_server(server, config.clone()).await {
                Ok(stream) => {
                    self.first_server += offset;
                    let host = server.certificate_name.clone();
                    return Ok(ApiConnection {
                        stream,
                        unread: Vec::new(),
                        host,
                        token: access.token,
                        last_used: now(),
                        is_busy: false,
                    });
                }
                Err(why) => problems.push(format!("{}:{}: {why}", server.host, server.port)),
            }
        }
        Err(ConnectionError::Unreachable(problems))
    }

    async fn connect_to_server(
        &self,
        server: &ApiServer,
        config: tls::TlsConfig,
    ) -> io::Result<TlsStream> {
        let address = resolve_server(server).await?;
        if self.floating.contains(&address.to_canonical()) {
            return Err(io::Error::other(
                "not used: kube-vip moves this address itself, with the help of the API server",
            ));
        }
        let stream =
            TlsStream::connect((address, server.port).into(), &server.certificate_name, config);
        runtime::timeout(TLS_HANDSHAKE_TIMEOUT, stream)
            .await
            .map_err(|_| io::Error::other("no answer"))?
    }
}

async fn resolve_server(server: &ApiServer) -> io::Result<IpAddr> {
    if let Ok(address) = server.host.parse() {
        return Ok(address);
    }
    let host = server.host.clone();
    let found = runtime::run_blocking(move || name_lookup::look_up_host(&host)).await;
    let found = found.map_err(io::Error::other)??;
    found.first().copied().ok_or_else(|| io::Error::other("its name has no IP address"))
}
