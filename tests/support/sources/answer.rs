//! An HTTP client that sends a path as it is, and keeps a body that breaks off.

use std::collections::HashMap;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use super::server::read_headers;

/// A received response.
pub struct Answer {
    /// Its status.
    pub status: u16,
    /// Its headers, by lower-case names.
    pub headers: HashMap<String, String>,
    /// As much of the body as arrived.
    pub body: Vec<u8>,
    /// Whether the body has the stated length, or its last chunk.
    pub is_complete: bool,
}

impl Answer {
    /// Sends a request to an `http://` URL. Each of `headers` is a line without its end.
    pub fn to(method: &str, url: &str, headers: &[&str]) -> io::Result<Self> {
        let (host, path) = url
            .trim_start_matches("http://")
            .split_once('/')
            .ok_or(io::ErrorKind::InvalidInput)?;
        let stream = TcpStream::connect(host)?;
        stream.set_read_timeout(Some(Duration::from_secs(120)))?;
        Self::over(stream, method, host, &format!("/{path}"), headers)
    }

    pub(crate) fn over(
        mut stream: impl Read + Write,
        method: &str,
        host: &str,
        path: &str,
        headers: &[&str],
    ) -> io::Result<Self> {
        let lines: String = headers.iter().map(|line| format!("{line}\r\n")).collect();
        let request = format!("{method} {path} HTTP/1.1\r\nHost: {host}\r\n{lines}Connection: close\r\n\r\n");
        stream.write_all(request.as_bytes())?;
        let mut stream = BufReader::new(stream);
        let mut line = String::new();
        let mut body = Vec::new();
        stream.read_line(&mut line)?;
        let status = line
            .get(9..12)
            .and_then(|status| status.parse().ok())
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        let headers = read_headers(&mut stream)?;
        let ended = match stream.read_to_end(&mut body) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => false,
            other => other.map(|_| true)?,
        };
        let is_complete = match headers.get("content-length") {
            _ if method == "HEAD" => true,
            Some(length) => *length == body.len().to_string(),
            None if headers.contains_key("transfer-encoding") => {
                join_chunks(&std::mem::take(&mut body), &mut body).is_some()
            }
            None => ended,
        };
        Ok(Self {
            status,
            headers,
            body,
            is_complete,
        })
    }

    /// Returns a header, or an empty string.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    /// Returns the body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

impl std::fmt::Debug for Answer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            status,
            headers,
            body,
            is_complete,
        } = self;
        let text = std::str::from_utf8(&body[..body.len().min(600)]).unwrap_or("binary");
        write!(
            f,
            "{status} {headers:?}, {} bytes, complete: {is_complete}: {text}",
            body.len()
        )
    }
}

/// Returns `None` if the last chunk is missing.
fn join_chunks(mut rest: &[u8], body: &mut Vec<u8>) -> Option<()> {
    loop {
        let size = usize::from_str_radix(&(&mut rest).lines().next()?.ok()?, 16).ok()?;
        if size == 0 {
            return Some(());
        }
        body.extend(rest.get(..size).unwrap_or(rest));
        rest = rest.get(size + 2..)?;
    }
}
