//! The JSON types and the client call of `POST /api/v1/erofs`, which only Shoal has.

use std::path::PathBuf;

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::client::{Client, ClientError, json};

/// Asks for an EROFS mount of a mounted image. The caller unmounts it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ErofsRequest {
    /// The image, as it was mounted.
    pub mountpoint: String,
    /// An existing directory.
    pub target: PathBuf,
}

/// The response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ErofsState {
    /// The target has the image.
    Mounted,
    /// The cache lacks chunks.
    Incomplete,
    /// The image is mounted in the background, once its cache files are checked and synced.
    Verifying,
    /// It cannot be mounted, for this reason.
    Refused(String),
}

impl Client {
    /// Mounts a complete image as EROFS, unless it is there already.
    pub async fn mount_erofs(&self, request: &ErofsRequest) -> Result<ErofsState, ClientError> {
        self.call(Method::POST, "/api/v1/erofs", json(request)).await
    }
}
