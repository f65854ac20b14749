//! Asking an upstream whether somebody may read something, and how large it is, with as few bytes as it takes.

use std::ops::Range;

use http::{Method, StatusCode};

use super::{Answer, Call, Upstream, UpstreamError, Via};
use nydus_registry::registry::head::{content_range, is_page, length};
use nydus_registry::registry::is_redirect;

/// The digest of nothing, of which some registries say no length.
const EMPTY: &str = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// That a caller may have something, and how large it is.
#[derive(Debug)]
pub(crate) struct Probed {
    pub(crate) size: u64,
    /// The bytes themselves, if they were asked for at once.
    pub(crate) opened: Option<(Via, Answer)>,
}

/// What a HEAD tells.
enum Headed {
    /// The caller may have it, and how large it is.
    Size(u64),
    /// The caller may have it, and no size is known.
    LetIn,
    /// Nothing.
    Nothing,
}

impl Upstream {
    /// Asks whether the caller may have the blob or manifest, and how large it is.
    ///
    /// With `part`, which must begin in it, that part of it is asked for: its answer tells as much as one to HEAD, and
    /// brings bytes. Without, none of it is moved if possible. `known` is its size if that is known: then one answer is enough that
    /// only says that the caller may have it.
    pub(crate) async fn probe(
        &self,
        call: &Call<'_>,
        part: Option<Range<u64>>,
        no_mirror: bool,
        known: Option<u64>,
    ) -> Result<Probed, UpstreamError> {
        if !no_mirror {
            for via in self.mirrors(true) {
                // A mirror that is wedged must leave the registry time to answer before the caller goes.
                let asked =
                    tokio::time::timeout(self.mirror_probe, self.probe_at(via, call, part.clone(), known)).await;
                let silent = || {
                    let link = self.link(via, call.registry)?;
                    let error = UpstreamError::Silent { by: link.name.clone(), limit: self.mirror_probe };
                    link.note(&error, call.path);
                    Err(error)
                };
                match asked.unwrap_or_else(|_| silent()) {
                    Ok(probed) => return Ok(probed),
                    Err(error) => tracing::debug!(%error, path = call.path, "a mirror could not say; asking the next"),
                }
            }
        }
        self.probe_at(Via::Registry, call, part, known).await
    }

    async fn probe_at(
        &self,
        via: Via,
        call: &Call<'_>,
        part: Option<Range<u64>>,
        known: Option<u64>,
    ) -> Result<Probed, UpstreamError> {
        if let Some(range) = part {
            match self.part(via, call, range).await {
                Ok(Some(probed)) => return Ok(probed),
                // The part lies behind its end, or the answer does not tell the size; HEAD may.
                Ok(None) | Err(UpstreamError::Refused { status: StatusCode::RANGE_NOT_SATISFIABLE, .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let known = known.or(call.path.ends_with(EMPTY).then_some(0));
        match self.head(via, call, known).await? {
            Headed::Size(size) => return Ok(Probed { size, opened: None }),
            // Another member knows it, or will. Asked for a part, a registry that says no length may send everything.
            Headed::LetIn if !call.takes_all => return Err(self.no_size(via, call)?),
            Headed::LetIn | Headed::Nothing => {}
        }
        // The smallest part says the length of the whole.
        match self.part(via, call, 0..1).await {
            Ok(Some(Probed { size, .. })) => Ok(Probed { size, opened: None }),
            Err(UpstreamError::Refused { status: StatusCode::RANGE_NOT_SATISFIABLE, .. }) => {
                Ok(Probed { size: 0, opened: None })
            }
            Ok(None) => Err(self.no_size(via, call)?),
            Err(error) => Err(error),
        }
    }

    fn no_size(&self, via: Via, call: &Call<'_>) -> Result<UpstreamError, UpstreamError> {
        Ok(UpstreamError::Unsized { by: self.link(via, call.registry)?.name.clone() })
    }

    /// Asks with HEAD, which is not taken along a redirect: the address there was made for GET.
    async fn head(&self, via: Via, call: &Call<'_>, known: Option<u64>) -> Result<Headed, UpstreamError> {
        let link = self.link(via, call.registry)?;
        let head = Call { method: Method::HEAD, range: None, ..call.clone() };
        let answer = match self.request(via, link, &head).await {
            Ok(request) => link.client.call(&request).await,
            Err(error) => Err(error),
        };
        let error = match answer {
            Ok(answer) if answer.status().is_success() && is_page(answer.headers()) => {
                return Err(link.invalid("answers with a web page"));
            }
            Ok(answer) if answer.status().is_success() => {
                // Those who do not know the length may say none of it.
                let length = length(answer.headers()).filter(|length| *length > 0);
                return Ok(length.or(known).map_or(Headed::LetIn, Headed::Size));
            }
            // Nobody is sent on who may not have it.
            Ok(answer) if is_redirect(answer.status()) => {
                return Ok(known.map_or(Headed::Nothing, Headed::Size));
            }
            Ok(answer) => link.client.refusal(&Method::HEAD, answer).await,
            Err(error) => error,
        };
        match error.status().map(|status| status.as_u16()) {
            // Stores refuse HEAD with a signature made for GET; whether it is the caller who is refused, GET tells.
            Some(400 | 403 | 405 | 406 | 501) => Ok(Headed::Nothing),
            // Those that fetch blobs from elsewhere know only of such as were read once.
            Some(404) if call.is_blob() => Ok(Headed::Nothing),
            _ => Err(self.failed(via, link, call.path, UpstreamError::of(&link.name, error))),
        }
    }

    /// Asks for a part; none if the answer does not tell how large the whole is.
    async fn part(&self, via: Via, call: &Call<'_>, range: Range<u64>) -> Result<Option<Probed>, UpstreamError> {
        let part = Call { method: Method::GET, range: Some(range), ..call.clone() };
        let answer = self.send(via, &part).await?;
        let size = match answer.status {
            _ if is_page(&answer.headers) => {
                return Err(self.link(via, call.registry)?.invalid("answers with a web page"));
            }
            StatusCode::PARTIAL_CONTENT => content_range(&answer.headers).and_then(|(_, total)| total),
            StatusCode::OK => length(&answer.headers),
            _ => None,
        };
        Ok(size.map(|size| Probed { size, opened: Some((via, answer)) }))
    }
}
