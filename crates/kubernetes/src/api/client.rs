//! Sends one request at a time, over one connection that stays open.

use super::access::{ApiAccess, ApiAccessSource, ApiServer, is_floating, super_admin_file};
use super::error::ApiError;
use super::http::{self, ApiRequest, ApiResponse, ResponseBody, ResponseHead};
use super::tls::{self, TlsStream};
use kube_vip_sys::clock::Instant;
use kube_vip_sys::name_lookup;
use kube_vip_sys::runtime::{self, now};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// An idle connection is replaced after this time, because the server may close it at any moment.
const MAX_IDLE_TIME: Duration = Duration::from_secs(30);
/// How long to wait for the TLS handshake before trying the next server.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// No response to kube-vip's requests is longer.
const MAX_API_RESPONSE_BYTES: usize = 32 << 20;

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
            .unwrap_or_else(|_| Err(format!("no answer within {} ms", limit.as_millis())))
            .inspect_err(|_| self.drop_connection())
            .map_err(ApiError::from)
    }

    /// Closes the connection. The next one tries another server first.
    fn drop_connection(&mut self) {
        self.connection = None;
        self.first_server += 1;
    }

    async fn read_response(&mut self, request: &ApiRequest) -> Result<ApiResponse, String> {
        let ResponseHead { status, retry_after, closes_connection, mut body } =
            self.open_response(request).await?;
        let mut response = Vec::new();
        while !self.read_body(&mut body, &mut response).await? {
            if response.len() > MAX_API_RESPONSE_BYTES {
                return Err(format!(
                    "the response to {} is longer than {} MiB",
                    request.path,
                    MAX_API_RESPONSE_BYTES >> 20
                ));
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
    ) -> Result<ResponseHead, String> {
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

    async fn try_request(&mut self, request: &ApiRequest) -> Result<ResponseHead, String> {
        // If the caller didn't wait for the last response, the next one to read would be that one.
        self.connection.take_if(|connection| {
            connection.is_busy || now() - connection.last_used > MAX_IDLE_TIME
        });
        if self.connection.is_none() {
            self.connection = Some(self.connect().await?);
        }
        let broken = |e| format!("the connection to the API server broke: {e}");
        let connection = self.connection.as_mut().ok_or("not connected")?;
        connection.is_busy = true;
        connection
            .stream
            .write(request.to_http(&connection.host, connection.token.as_deref()).as_bytes())
            .await
            .map_err(broken)?;
        loop {
            if let Some(head) = http::parse_head(&mut connection.unread)
                .map_err(|why| format!("{}: {why}", connection.host))?
            {
                return Ok(head);
            }
            if !connection.stream.read(&mut connection.unread).await.map_err(broken)? {
                return Err("the API server closed the connection without a response".into());
            }
        }
    }

    /// Appends the next part of a body to `content`. Returns true if that was the last one.
    pub(super) async fn read_body(
        &mut self,
        body: &mut ResponseBody,
        content: &mut Vec<u8>,
    ) -> Result<bool, String> {
        let connection = self.connection.as_mut().ok_or("not connected")?;
        connection.last_used = now();
        let length_before = content.len();
        if body.read_available(&mut connection.unread, content)? {
            connection.is_busy = false;
            return Ok(true);
        }
        if content.len() > length_before {
            return Ok(false);
        }
        match connection.stream.read(&mut connection.unread).await {
            Ok(true) => Ok(false),
            Ok(false) if *body == ResponseBody::UntilClosed => Ok(true),
            Ok(false) => {
                Err("the API server closed the connection in the middle of a response".into())
            }
            Err(e) => Err(format!("the connection to the API server broke: {e}")),
        }
    }

    async fn connect(&mut self) -> Result<ApiConnection, String> {
        let (source, uses_super_admin) = (self.source.clone(), self.uses_super_admin);
        let access = runtime::run_blocking(move || ApiAccess::read(&source, uses_super_admin))
            .await
            .map_err(|e| e.to_string())??;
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
        Err(format!("can't reach the API server: {}", problems.join("; ")))
    }

    async fn connect_to_server(
        &self,
        server: &ApiServer,
        config: tls::TlsConfig,
    ) -> Result<TlsStream, String> {
        let address = resolve_server(server).await?;
        if is_floating(&address.ip().to_string(), &self.floating) {
            return Err(
                "not used: kube-vip moves this address itself, with the help of the API server"
                    .into(),
            );
        }
        match runtime::timeout(
            TLS_HANDSHAKE_TIMEOUT,
            TlsStream::connect(address, &server.certificate_name, config),
        )
        .await
        {
            Ok(stream) => stream.map_err(|e| e.to_string()),
            Err(_) => Err("no answer".into()),
        }
    }
}

async fn resolve_server(server: &ApiServer) -> Result<SocketAddr, String> {
    if let Ok(address) = server.host.parse() {
        return Ok(SocketAddr::new(address, server.port));
    }
    let host = server.host.clone();
    let found = runtime::run_blocking(move || name_lookup::look_up_host(&host))
        .await
        .map_err(|e| e.to_string())?;
    let found = found.map_err(|e| e.to_string())?;
    Ok(SocketAddr::new(*found.first().ok_or("its name has no IP address")?, server.port))
}
