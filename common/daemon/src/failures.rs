//! The JSON type and the client call of `/api/v1/metrics/failures`, which only Shoal has.

use serde::{Deserialize, Serialize};

use super::client::{Client, ClientError};

/// The reads of one image that failed for one cause, since this process mounted it or took it over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The image.
    pub mountpoint: String,
    /// `denied`, `missing`, `unavailable`, `corrupt` or `other`.
    pub cause: String,
    /// The number of reads.
    pub count: u64,
    /// The last error.
    pub error: String,
    /// Seconds since the last one.
    #[serde(default)]
    pub age: u64,
}

impl Client {
    /// Returns the failed reads of all images.
    pub async fn failures(&self) -> Result<Vec<Failure>, ClientError> {
        self.get("/api/v1/metrics/failures").await
    }
}
