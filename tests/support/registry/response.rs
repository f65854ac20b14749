//! Decides what the mock registry answers.

use std::fmt::Display;

use bytes::Bytes;

use super::content::Object;
use super::{Mode, Request, State, digest};

#[derive(Debug)]
pub(super) struct Response {
    status: u16,
    headers: String,
    pub(super) body: Bytes,
    pub(super) framing: Framing,
    /// Where the body begins in its blob or manifest; none if it is a message.
    pub(super) offset: Option<usize>,
}

/// How a client finds the end of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    Length,
    Chunks,
    Close,
}

impl Response {
    pub(super) fn new(status: u16) -> Self {
        Self {
            status,
            headers: String::new(),
            body: Bytes::new(),
            framing: Framing::Length,
            offset: None,
        }
    }

    pub(super) fn header(mut self, name: &str, value: impl Display) -> Self {
        self.headers += &format!("{name}: {value}\r\n");
        self
    }

    pub(super) fn text(self, text: impl Into<Bytes>) -> Self {
        Self {
            body: text.into(),
            ..self
        }
    }

    /// Returns all that precedes the body.
    pub(super) fn head(&self) -> String {
        let framing = match self.framing {
            Framing::Length => &format!("Content-Length: {}", self.body.len()),
            Framing::Chunks => "Transfer-Encoding: chunked",
            Framing::Close => "Connection: close",
        };
        format!("HTTP/1.1 {} Mock\r\n{}{framing}\r\n\r\n", self.status, self.headers)
    }

    pub(super) fn to(request: &Request, mode: &Mode, state: &State) -> Self {
        if let Some(response) = Self::failure(request, mode, state).or_else(|| state.access.refusal(request)) {
            return response;
        }
        match (mode, state.content.find(request)) {
            _ if request.method != "GET" && !request.is_head() => Self::new(405),
            _ if request.path() == "/v2/" => Self::new(200),
            (Mode::Redirect(url), _) if request.is_for_blob() => {
                Self::new(307).header("Location", format!("{url}{}", request.path()))
            }
            (_, Some(object)) => Self::whole(request, mode, object).narrowed(request, mode),
            (_, None) => Self::new(404),
        }
    }

    /// Returns the answer of a mode that does not look at the caller.
    fn failure(request: &Request, mode: &Mode, state: &State) -> Option<Self> {
        let was_read = || {
            state
                .requests
                .iter()
                .any(|other| !other.is_head() && other.path() == request.path())
        };
        Some(match *mode {
            Mode::Down => Self::new(503),
            Mode::Status(status) => Self::new(status).header("Retry-After", 7),
            Mode::RateLimited(seconds) => Self::new(429).header("Retry-After", seconds),
            Mode::StatusWithBody(status, body) => Self::new(status).text(body),
            Mode::GetStatus(status) if request.is_for_blob() && !request.is_head() => Self::new(status),
            Mode::NoHead if request.is_head() => Self::new(405),
            Mode::PullThrough if request.is_for_blob() && request.is_head() && !was_read() => Self::new(404),
            Mode::Html => Self::new(200)
                .header("Content-Type", "text/html")
                .text("<html>log in first</html>"),
            _ => return None,
        })
    }

    fn whole(request: &Request, mode: &Mode, object: &Object) -> Self {
        let mut response = Self {
            body: object.bytes.clone(),
            offset: Some(0),
            ..Self::new(200)
        };
        if request.path().contains("/referrers/") {
            response = response.header("OCI-Filters-Applied", "artifactType");
        }
        if !request.is_for_blob() {
            response = response.header("Docker-Content-Digest", digest(&as_sent(&object.bytes, mode)));
        } else if *mode == Mode::Encoded {
            response = response.header("Content-Encoding", "gzip");
        }
        response.header("Content-Type", &object.media_type)
    }

    /// Applies the request's range, if the mode has ranges.
    fn narrowed(self, request: &Request, mode: &Mode) -> Self {
        let size = self.body.len();
        match (mode, request.range_of(size).filter(|_| !request.is_head())) {
            (Mode::NoLength, _) => Self {
                framing: Framing::Close,
                ..self
            },
            (Mode::PullThrough, _) if request.is_head() => self.text(""),
            (Mode::PullThrough, _) => Self {
                framing: Framing::Chunks,
                ..self
            },
            (Mode::NoRanges, _) | (_, None) => self,
            (_, Some(range)) if range.is_empty() => Self::new(416).header("Content-Range", format!("bytes */{size}")),
            (_, Some(range)) => {
                let error = usize::from(*mode == Mode::WrongRange);
                let stated = format!("bytes {}-{}/{size}", range.start + error, range.end - 1 + error);
                let part = Self {
                    status: 206,
                    offset: Some(range.start),
                    body: self.body.slice(range),
                    ..self
                };
                part.header("Content-Range", stated)
            }
        }
    }
}

impl State {
    pub(super) fn answer(&mut self, request: &Request, mode: &Mode) -> Response {
        match self.service {
            Some(service) => service.answer(request, mode, self),
            None => Response::to(request, mode, self),
        }
    }

    pub(super) fn answer_at_other_host(&mut self, request: &Request) -> Response {
        match self.service {
            Some(service) => service.answer_at_other_host(request, self),
            None => self.access.issue(request),
        }
    }
}

/// Returns content as this mode sends it.
pub(super) fn as_sent(bytes: &Bytes, mode: &Mode) -> Bytes {
    if *mode == Mode::Corrupt {
        bytes.iter().map(|byte| byte ^ 1).collect()
    } else {
        bytes.clone()
    }
}
