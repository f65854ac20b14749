//! The push side of the mock registry. It declines every mount.

use std::collections::HashMap;

use super::content::{BLOB, Content};
use super::response::Response;
use super::{Profile, Request, digest};

const GHCR_MAX_PART: usize = 4 << 20;

#[derive(Debug, Default)]
pub(super) struct Uploads {
    open: HashMap<String, Vec<u8>>,
    begun: usize,
    pub(super) interruption: Option<usize>,
}

impl Uploads {
    pub(super) fn answer(&mut self, request: &Request, profile: Profile, content: &mut Content) -> Response {
        let Some((repository, id)) = request.upload() else {
            return put_manifest(request, content);
        };
        if request.method == "POST" {
            self.begun += 1;
            self.open.insert(self.begun.to_string(), Vec::new());
            return Response::new(202).header("Location", format!("{}{}", request.path(), self.begun));
        }
        let Some(bytes) = self.open.get_mut(id) else {
            return Response::new(404);
        };
        let offset = request
            .header("content-range")
            .split_once('-')
            .and_then(|(first, _)| first.parse::<usize>().ok());
        match (request.method.as_str(), profile) {
            ("GET", _) => progress(204, request, bytes),
            ("PATCH", Profile::Ghcr) if offset.is_some() && request.body.len() > GHCR_MAX_PART => Response::new(416),
            ("PATCH", Profile::ArtifactRegistry) if !bytes.is_empty() => Response::new(405),
            ("PATCH", _) if offset.is_some_and(|offset| offset != bytes.len()) => Response::new(416),
            ("PATCH", _) => {
                if let Some(kept) = self.interruption.take_if(|after| *after < request.body.len()) {
                    bytes.extend_from_slice(&request.body[..kept]);
                    return Response::new(502).header("Retry-After", 0);
                }
                bytes.extend_from_slice(&request.body);
                progress(202, request, bytes)
            }
            ("PUT", _) => {
                let blob = [&bytes[..], &request.body].concat();
                self.open.remove(id);
                let Some(name) = request.parameter("digest").filter(|name| *name == digest(&blob)) else {
                    return Response::new(400);
                };
                let path = content.insert(repository, &format!("blobs/{name}"), BLOB, blob.into());
                Response::new(201)
                    .header("Location", path)
                    .header("Docker-Content-Digest", name)
            }
            ("DELETE", _) => {
                self.open.remove(id);
                Response::new(204)
            }
            _ => Response::new(405),
        }
    }
}

fn progress(status: u16, request: &Request, bytes: &[u8]) -> Response {
    let range = format!("0-{}", bytes.len().saturating_sub(1));
    Response::new(status)
        .header("Location", request.path())
        .header("Range", range)
}

fn put_manifest(request: &Request, content: &mut Content) -> Response {
    let Some((repository, place)) = request.subject() else {
        return Response::new(404);
    };
    let name = digest(&request.body);
    for place in [place, &format!("manifests/{name}")] {
        content.insert(repository, place, request.header("content-type"), request.body.clone());
    }
    Response::new(201).header("Docker-Content-Digest", name)
}
