//! The habits of real registries.

use std::net::SocketAddr;

use serde_json::json;

use super::response::Response;
use super::server::Addresses;
use super::{Mode, Request, State};

/// The account that may push, as the `auth` of Docker's configuration: `user:secret`.
pub const LOGIN: &str = "dXNlcjpzZWNyZXQ=";

/// A real service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// public.ecr.aws refuses a puller's HEAD of a blob with 401 (aws/containers-roadmap#2671), and redirects GET to
    /// storage.
    EcrPublic,
    /// registry.k8s.io needs no token, takes no push, and redirects whether or not it has the content.
    Kubernetes,
    /// ghcr.io refuses a part above 4 MiB with 416 (oras-project/rust-oci-client#35), and redirects GET of a blob to
    /// storage.
    Ghcr,
    /// Google's takes a blob only in one request (dotnet/sdk-container-builds#287), and issues tokens below `/v2/`.
    ArtifactRegistry,
    /// Harbor issues tokens at `/service/token`.
    Harbor,
    /// Redirects everything to another registry, which has its own challenge, and a token service that redirects.
    Gateway,
}

impl Profile {
    fn token_path(self) -> &'static str {
        match self {
            Self::EcrPublic => "/token/",
            Self::ArtifactRegistry => "/v2/token",
            Self::Harbor => "/service/token",
            Self::Kubernetes | Self::Ghcr | Self::Gateway => "/token",
        }
    }
}

/// A profile at its two addresses.
#[derive(Debug, Clone, Copy)]
pub(super) struct Service {
    pub(super) profile: Profile,
    pub(super) addresses: Addresses,
}

impl Service {
    pub(super) fn answer(self, request: &Request, mode: &Mode, state: &mut State) -> Response {
        match self.profile {
            Profile::Kubernetes if is_push(request) => Response::new(405),
            Profile::Kubernetes if request.path() == "/v2/" => Response::new(200),
            Profile::Kubernetes | Profile::Gateway => self.redirect(request),
            _ => self.answer_as_registry(self.addresses.registry, request, mode, state),
        }
    }

    pub(super) fn answer_at_other_host(self, request: &Request, state: &mut State) -> Response {
        match self.profile {
            Profile::Gateway => self.answer_as_registry(self.addresses.tokens, request, &Mode::Plain, state),
            _ => Response::to(request, &Mode::Plain, state),
        }
    }

    fn answer_as_registry(self, host: SocketAddr, request: &Request, mode: &Mode, state: &mut State) -> Response {
        if request.path() == self.profile.token_path() {
            return self.issue(request, state);
        }
        let may_push = request.header("authorization").starts_with("Bearer push-");
        let may_pull = may_push || request.header("authorization").starts_with("Bearer pull-");
        let is_stored = request.is_for_blob() && state.content.find(request).is_some();
        match self.profile {
            _ if is_push(request) && may_push => state.uploads.answer(request, self.profile, &mut state.content),
            _ if is_push(request) || !may_pull => self.challenge(host, request),
            Profile::EcrPublic if request.is_for_blob() && request.is_head() && !may_push => {
                self.challenge(host, request)
            }
            Profile::EcrPublic | Profile::Ghcr if is_stored && !request.is_head() => self.redirect(request),
            _ => Response::to(request, mode, state),
        }
    }

    /// Gives each caller a new token.
    fn issue(self, request: &Request, state: &State) -> Response {
        if request.method != "GET" {
            return Response::new(405);
        }
        if self.profile == Profile::Gateway && request.parameter("moved").is_none() {
            return Response::new(302).header("Location", format!("{}&moved=1", request.target));
        }
        let right = match request.header("authorization").strip_prefix("Basic ") {
            None => "pull",
            Some(LOGIN) => "push",
            Some(_) => return Response::new(401),
        };
        let serial = state.requests.len() + state.token_requests.len();
        Response::new(200).text(json!({"token": format!("{right}-{serial}"), "expires_in": 300}).to_string())
    }

    fn challenge(self, host: SocketAddr, request: &Request) -> Response {
        let realm = format!("http://{host}{}", self.profile.token_path());
        Response::new(401).header(
            "WWW-Authenticate",
            format!("Bearer realm=\"{realm}\",service=\"mock\"{}", scope(request)),
        )
    }

    fn redirect(self, request: &Request) -> Response {
        Response::new(307).header(
            "Location",
            format!("http://{}{}", self.addresses.tokens, request.target),
        )
    }
}

fn scope(request: &Request) -> String {
    let Some((repository, _)) = request.upload().or(request.subject()) else {
        return String::new();
    };
    let actions = if is_push(request) { "pull,push" } else { "pull" };
    format!(",scope=\"repository:{repository}:{actions}\"")
}

fn is_push(request: &Request) -> bool {
    request.upload().is_some() || request.method == "PUT"
}
