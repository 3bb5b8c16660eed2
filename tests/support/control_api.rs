//! An in-process client of the admin API, which avoids starting the CLI for each request.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

/// Response timeout. It exceeds the 30 s for which a long poll waits for changes.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Client of one node's admin API.
#[derive(Clone, Debug)]
pub struct ControlApi {
    admin: SocketAddr,
    token: String,
}

/// Error of an admin API request.
#[derive(Debug)]
pub enum ApiError {
    /// The node is unreachable, or the connection broke.
    Gone,
    /// The node rejected the request with the given status and body.
    Refused(u16, String),
}

impl ControlApi {
    /// Creates a client that uses the admin token from the data directory `data`.
    pub fn new(admin: SocketAddr, data: &Path) -> Self {
        let token = std::fs::read_to_string(data.join("admin.token")).expect("the node's token");
        Self { admin, token: token.trim().to_owned() }
    }

    pub fn get(&self, path: &str) -> Result<Value, ApiError> {
        self.ask("GET", path, "")
    }

    pub fn post(&self, path: &str, body: &Value) -> Result<Value, ApiError> {
        self.ask("POST", path, &body.to_string())
    }

    /// Applies the documents in `text` and returns the resulting revision.
    pub fn apply(&self, text: &str) -> Result<u64, ApiError> {
        let files = json!({"files": [{"name": "test", "text": text}]});
        let written = self.post("/api/v1/apply", &files)?;
        Ok(written["revision"].as_u64().expect("a revision"))
    }

    fn ask(&self, method: &str, path: &str, body: &str) -> Result<Value, ApiError> {
        let Self { admin, token } = self;
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: {admin}\r\nConnection: close\r\n\
             Authorization: Bearer {token}\r\nContent-Type: application/json\r\n\
             Content-Length: {length}\r\n\r\n{body}"
        );
        let exchange = || {
            let mut stream = TcpStream::connect_timeout(admin, Duration::from_secs(2))?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.write_all(request.as_bytes())?;
            let mut text = String::new();
            stream.read_to_string(&mut text).map(|_| text)
        };
        let text = exchange().map_err(|_| ApiError::Gone)?;
        let (head, body) = text.split_once("\r\n\r\n").ok_or(ApiError::Gone)?;
        let status = head.split(' ').nth(1).and_then(|word| word.parse().ok());
        match status.expect("a status") {
            200 => serde_json::from_str(body).map_err(|_| ApiError::Gone),
            status => Err(ApiError::Refused(status, body.to_owned())),
        }
    }
}
