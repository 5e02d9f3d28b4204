//! A small HTTP client, and a reader of server-sent events.

use anyhow::{Context, Result, bail, ensure};
use axum::body::{Body, BodyDataStream, to_bytes};
use axum::http::{HeaderValue, Request, Response, Uri, header};
use futures_util::StreamExt;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

/// The longest line, and the longest event, in bytes.
const MAX_EVENT: usize = 1 << 20;

/// Sends a request to an `http://` address, on a connection that closes when the response is dropped.
pub async fn send(mut request: Request<Body>) -> Result<Response<Body>> {
    let uri = std::mem::take(request.uri_mut());
    let host = uri.authority().context("the address has no host")?;
    let address = format!("{}:{}", host.host(), host.port_u16().unwrap_or(80));
    request.headers_mut().insert(header::HOST, HeaderValue::from_str(host.as_str())?);
    *request.uri_mut() = uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    let stream = TcpStream::connect(&address).await.context(address)?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender.send_request(request).await?.map(Body::new))
}

#[derive(Debug, Default)]
pub struct Event {
    pub id: Option<String>,
    pub name: Option<String>,
    pub data: String,
}

/// The events of one response.
#[derive(Debug)]
pub struct Events {
    body: BodyDataStream,
    unread: Vec<u8>,
    event: Event,
}

impl Events {
    pub async fn open(request: Request<Body>) -> Result<Self> {
        let (head, body) = send(request).await?.into_parts();
        if !head.status.is_success() {
            let text = to_bytes(body, 4096).await.unwrap_or_default();
            bail!("{}: {}", head.status, String::from_utf8_lossy(&text));
        }
        Ok(Self { body: body.into_data_stream(), unread: Vec::new(), event: Event::default() })
    }

    /// The next whole event; none at the end of the response. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<Event>> {
        while let Some(line) = self.line().await? {
            let (field, value) = line.split_once(':').unwrap_or((&line, ""));
            let value = value.strip_prefix(' ').unwrap_or(value);
            match field {
                "id" => self.event.id = Some(value.to_owned()),
                "event" => self.event.name = Some(value.to_owned()),
                "data" => self.event.data.extend([value, "\n"]),
                _ if line.is_empty() => {
                    let mut event = std::mem::take(&mut self.event);
                    if event.data.pop().is_some() {
                        return Ok(Some(event));
                    }
                }
                _ => {}
            }
            ensure!(self.event.data.len() <= MAX_EVENT, "an event is over {MAX_EVENT} bytes long");
        }
        Ok(None)
    }

    /// Decodes whole lines only: a chunk may end within a character.
    async fn line(&mut self) -> Result<Option<String>> {
        loop {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                let line = String::from_utf8(self.unread.drain(..=end).collect())?;
                return Ok(Some(line.trim_end_matches(['\r', '\n']).to_owned()));
            }
            ensure!(self.unread.len() <= MAX_EVENT, "a line is over {MAX_EVENT} bytes long");
            match self.body.next().await {
                Some(chunk) => self.unread.extend(chunk?),
                None => return Ok(None),
            }
        }
    }
}
