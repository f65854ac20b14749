//! The HTTP server of the mocks: it logs requests, counts the bytes of files, and injects faults.

use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use super::content::Content;

/// A received request.
#[derive(Debug, Clone)]
pub struct Request {
    /// Its method.
    pub method: String,
    /// Path and query, as sent.
    pub target: String,
    /// The process that sent it, if [`State::finds_callers`].
    pub caller: Option<u32>,
    pub(crate) body: Arc<[u8]>,
    headers: HashMap<String, String>,
}

impl Request {
    /// Returns a header by its lower-case name, or an empty string.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    /// Returns the decoded path.
    pub fn path(&self) -> String {
        let path = self.target.split('?').next().unwrap_or_default();
        let escaped = path.replace('+', "%2B").replace('&', "%26").replace('=', "%3D");
        url::form_urlencoded::parse(escaped.as_bytes())
            .map(|(path, _)| path)
            .collect()
    }

    pub(crate) fn header_names(&self) -> impl Iterator<Item = &str> {
        self.headers.keys().map(String::as_str)
    }

    pub(crate) fn query(&self) -> HashMap<String, String> {
        let query = self.target.split_once('?').unwrap_or_default().1;
        url::form_urlencoded::parse(query.as_bytes()).into_owned().collect()
    }
}

/// Percent-encodes all but unreserved characters and `/`.
pub(crate) fn encode(path: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte);
    path.bytes()
        .map(|byte| {
            if plain(byte) {
                char::from(byte).to_string()
            } else {
                format!("%{byte:02X}")
            }
        })
        .collect()
}

/// Reads header lines up to the empty one; names become lower case.
pub(super) fn read_headers(stream: &mut impl BufRead) -> io::Result<HashMap<String, String>> {
    let mut headers = HashMap::new();
    for line in stream.lines() {
        let line = line?;
        let Some((name, value)) = line.split_once(':') else {
            break;
        };
        headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
    }
    Ok(headers)
}

/// A response.
#[derive(Debug)]
pub struct Response {
    status: u16,
    headers: String,
    body: Content,
    range: Range<u64>,
    is_file: bool,
    states_length: bool,
}

impl Response {
    /// Returns one without a body.
    pub fn new(status: u16) -> Self {
        Self::whole(status, Content::of(""))
    }

    /// Returns one with all of `body`, whatever range was requested.
    pub fn whole(status: u16, body: Content) -> Self {
        Self {
            status,
            headers: String::new(),
            range: 0..body.size,
            body,
            is_file: false,
            states_length: true,
        }
    }

    /// A page or an answer of an API, which can be revalidated.
    pub fn document(request: &Request, kind: &str, text: impl ToString) -> Self {
        let body = Content::of(text.to_string());
        let etag = format!("W/\"{}\"", &body.sha256()[..20]);
        let response = if request.header("if-none-match") == etag {
            Self::new(304)
        } else {
            Self::whole(200, body)
        };
        response.header("ETag", etag).header("Content-Type", kind)
    }

    /// The requested range of a file.
    pub fn file(request: &Request, content: &Content) -> Self {
        let size = content.size;
        let whole = Self {
            is_file: true,
            ..Self::whole(200, content.clone())
        };
        let whole = whole
            .header("Accept-Ranges", "bytes")
            .header("Content-Type", "application/octet-stream");
        let asked = request
            .header("range")
            .strip_prefix("bytes=")
            .and_then(|range| range.split_once('-'));
        let range = match asked.map(|(first, last)| (first.parse::<u64>(), last.parse::<u64>())) {
            Some((Ok(first), last)) => first..last.map_or(size, |last| size.min(last + 1)),
            Some((Err(_), Ok(suffix))) => size.saturating_sub(suffix)..size,
            _ => return whole,
        };
        if range.is_empty() {
            return Self::new(416).header("Content-Range", format!("bytes */{size}"));
        }
        let stated = format!("bytes {}-{}/{size}", range.start, range.end - 1);
        Self {
            status: 206,
            range,
            ..whole
        }
        .header("Content-Range", stated)
    }

    /// Adds a header.
    pub fn header(mut self, name: &str, value: impl std::fmt::Display) -> Self {
        self.headers += &format!("{name}: {value}\r\n");
        self
    }

    /// Ends the body by closing the connection.
    pub fn without_length(self) -> Self {
        Self {
            states_length: false,
            ..self
        }
        .header("Connection", "close")
    }
}

/// What a server does wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Closes each connection without a response.
    Down,
    /// Answers everything with this status, and with `Retry-After` and `RateLimit` if it is 429.
    Status(u16),
    /// Closes the connection before this offset of a file, once.
    Cut(u64),
    /// Sends a wrong byte at this offset of a file, once.
    Wrong(u64),
    /// The same in every response.
    AlwaysWrong(u64),
    /// Falls silent before this offset of a file, in every response and until the fault ends.
    Silent(u64),
}

/// The switches and records of a server.
#[derive(Debug, Default)]
pub struct State {
    /// The current fault.
    pub fault: Option<Fault>,
    /// The time before each response.
    pub delay: Duration,
    /// A range that begins before this offset gets no response until that is lowered.
    pub holds_below: u64,
    /// Whether to look up the process behind each new connection.
    pub finds_callers: bool,
    /// All requests.
    pub requests: Vec<Request>,
    /// The bytes of files that were sent.
    pub sent: u64,
}

/// A server with a thread for each connection. It stops when dropped.
#[derive(Debug)]
pub struct Server {
    /// Where it listens.
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
}

impl Server {
    /// Starts one on a free port.
    pub fn start(ip: IpAddr, handler: impl Fn(&Request) -> Response + Send + Sync + 'static) -> io::Result<Self> {
        let listener = TcpListener::bind((ip, 0))?;
        let server = Self {
            address: listener.local_addr()?,
            state: Arc::default(),
        };
        let state = Arc::downgrade(&server.state);
        let handler = Arc::new(handler);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| state.strong_count() > 0) {
                let state = state.clone();
                let handler = handler.clone();
                // An error means that the caller has left.
                std::thread::spawn(move || serve(&stream, &state, &*handler));
            }
        });
        Ok(server)
    }

    /// Returns `http://HOST:PORT`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Locks its switches and records.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Returns the requests so far, and forgets them.
    pub fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut self.state().requests)
    }
}

fn caller(stream: &TcpStream) -> io::Result<Option<u32>> {
    let from = stream.peer_addr()?.to_string();
    let to = stream.local_addr()?.to_string();
    let sockets = Command::new("ss")
        .args(["-Htnp", "src", &from, "dst", &to])
        .output()?
        .stdout;
    Ok(String::from_utf8_lossy(&sockets)
        .split_once("pid=")
        .and_then(|(_, rest)| rest.split(',').next()?.parse().ok()))
}

fn serve(mut stream: &TcpStream, state: &Weak<Mutex<State>>, handler: &dyn Fn(&Request) -> Response) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream);
    let mut known_caller = None;
    loop {
        let mut line = String::new();
        let mut body = Vec::new();
        reader.read_line(&mut line)?;
        let ([method, target, _], Some(state)) = (&line.split(' ').collect::<Vec<_>>()[..], state.upgrade()) else {
            return Ok(());
        };
        let headers = read_headers(&mut reader)?;
        let length = headers
            .get("content-length")
            .map_or(0, |length| length.parse().unwrap());
        reader.by_ref().take(length).read_to_end(&mut body)?;
        if known_caller.is_none() && state.lock().unwrap().finds_callers {
            known_caller = caller(stream)?;
        }
        let request = Request {
            method: (*method).into(),
            target: (*target).into(),
            caller: known_caller,
            body: body.into(),
            headers,
        };
        state.lock().unwrap().requests.push(request.clone());
        let delay = state.lock().unwrap().delay;
        std::thread::sleep(delay);
        let fault = state.lock().unwrap().fault;
        let mut response = match fault {
            Some(Fault::Down) => return Ok(()),
            Some(Fault::Status(429)) => Response::new(429)
                .header("Retry-After", 1)
                .header("RateLimit", "\"api\";r=0;t=1"),
            Some(Fault::Status(status)) => Response::new(status),
            _ => handler(&request),
        };
        while response.status == 206 && response.range.start < state.lock().unwrap().holds_below {
            std::thread::sleep(Duration::from_millis(10));
        }
        if response.states_length {
            response.headers += &format!("Content-Length: {}\r\n", response.range.end - response.range.start);
        }
        stream.write_all(format!("HTTP/1.1 {} Mock\r\n{}\r\n", response.status, response.headers).as_bytes())?;
        if request.method != "HEAD" {
            send_body(stream, &response, &state)?;
        }
        if !response.states_length || request.header("connection") == "close" {
            return Ok(());
        }
    }
}

fn send_body(mut stream: &TcpStream, response: &Response, state: &Mutex<State>) -> io::Result<()> {
    let mut start = response.range.start;
    for part in response
        .body
        .parts(response.range.clone())
        .flat_map(|part| part.chunks(64 << 10))
    {
        let span = start..start + part.len() as u64;
        let is_silent = || matches!(state.lock().unwrap().fault, Some(Fault::Silent(at)) if span.contains(&at));
        while response.is_file && is_silent() {
            std::thread::sleep(Duration::from_millis(10));
        }
        let is_due = |fault: &mut Fault| matches!(fault, Fault::Cut(at) | Fault::Wrong(at) if span.contains(at));
        let fault = response.is_file.then(|| {
            let mut state = state.lock().unwrap();
            state.sent += part.len() as u64;
            match state.fault {
                Some(Fault::AlwaysWrong(at)) if span.contains(&at) => Some(Fault::Wrong(at)),
                _ => state.fault.take_if(is_due),
            }
        });
        match fault.flatten() {
            Some(Fault::Cut(at)) => {
                stream.write_all(&part[..(at - start) as usize])?;
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            Some(Fault::Wrong(at)) => {
                let mut wrong = part.to_vec();
                wrong[(at - start) as usize] ^= 1;
                stream.write_all(&wrong)?;
            }
            _ => stream.write_all(part)?,
        }
        start = span.end;
    }
    Ok(())
}
