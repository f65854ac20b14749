//! Tells a host that is late from one that is out of reach. On a pooled connection both look the same for seconds.

use std::sync::{Arc, Mutex};

use nydus_host::sync::lock;
use reqwest::Url;

use super::Http;

tokio::task_local! {
    static CURRENT: Contact;
}

/// The host, or its proxy, to which some work has sent its last request.
#[derive(Debug, Clone, Default)]
pub struct Contact(Arc<Mutex<Option<(Http, Url)>>>);

impl Contact {
    /// Runs `work`, and follows its requests.
    pub async fn of<F: Future>(&self, work: F) -> F::Output {
        CURRENT.scope(self.clone(), work).await
    }

    /// Opens a TCP connection to it, and closes that again. Without a request so far, there is nothing to fail.
    pub async fn connect(&self) -> std::io::Result<()> {
        let Some((http, url)) = lock(&self.0).clone() else {
            return Ok(());
        };
        http.connect(http.0.environment.proxy_for(&url).unwrap_or(&url))
            .await
            .map(drop)
    }
}

/// Notes a request to a host that the operator has named, and so may be connected to without further checks.
pub(super) fn note(http: &Http, url: &Url) {
    // Outside of `of` there is no contact to update.
    let _ = CURRENT.try_with(|contact| *lock(&contact.0) = Some((http.clone(), url.clone())));
}
