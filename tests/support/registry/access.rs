//! Access rules of repositories, and the issuing of tokens.

use std::collections::HashMap;

use serde_json::json;

use super::response::Response;
use super::{ANY, Request};

const ANONYMOUS: &str = "nobody";

#[derive(Debug, Default)]
pub(super) struct Access {
    /// The values of `Authorization` that each private repository accepts.
    pub(super) accepted: HashMap<String, Vec<String>>,
    pub(super) asks_for_password: bool,
    pub(super) hides: bool,
    /// The URL of the token service.
    pub(super) realm: String,
    pub(super) token: Option<String>,
    /// The `Authorization` that the token service requires.
    pub(super) login: Option<String>,
}

impl Access {
    /// Returns `None` if the caller may read.
    pub(super) fn refusal(&self, request: &Request) -> Option<Response> {
        let repository = request.subject().map(|(repository, _)| repository);
        let accepted = repository
            .and_then(|name| self.accepted.get(name))
            .or(self.accepted.get(ANY))?;
        if request.header("authorization").strip_prefix("Bearer ") == Some(ANONYMOUS) && self.hides {
            return Some(Response::new(404));
        }
        let may_read = accepted.iter().any(|value| value == request.header("authorization"));
        (!may_read).then(|| Response::new(401).header("WWW-Authenticate", self.challenge(repository)))
    }

    pub(super) fn challenge(&self, repository: Option<&str>) -> String {
        if self.asks_for_password {
            return "Basic realm=\"mock\"".to_owned();
        }
        let scope = repository
            .map(|name| format!(",scope=\"repository:{name}:pull\""))
            .unwrap_or_default();
        format!("Bearer realm=\"{}\",service=\"mock\"{scope}", self.realm)
    }

    /// Answers as the token service.
    pub(super) fn issue(&self, request: &Request) -> Response {
        match (&self.token, &self.login) {
            (None, _) => Response::new(503),
            (_, Some(login)) if login != request.header("authorization") && self.hides => {
                Response::new(200).text(json!({"token": ANONYMOUS}).to_string())
            }
            (_, Some(login)) if login != request.header("authorization") => Response::new(401),
            (Some(token), _) => Response::new(200).text(json!({"token": token, "expires_in": 300}).to_string()),
        }
    }
}
