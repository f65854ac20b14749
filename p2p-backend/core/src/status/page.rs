//! The status page. Its files are in the program, and its policy lets the browser load nothing else.

use std::sync::Arc;

use axum::response::IntoResponse as _;
use axum::routing::get;
use axum::{Json, Router};
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};

use super::Status;

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'";
const FILES: [(&str, &str, &str); 3] = [
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    (
        "/status.css",
        "text/css; charset=utf-8",
        include_str!("page/status.css"),
    ),
    (
        "/status.js",
        "text/javascript; charset=utf-8",
        include_str!("page/status.js"),
    ),
];

pub fn routes(status: Arc<Status>, shows_private: bool) -> Router {
    let headers = |kind| {
        [
            (CONTENT_TYPE, kind),
            (CONTENT_SECURITY_POLICY, POLICY),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (CACHE_CONTROL, "no-cache"),
        ]
    };
    let data = get(async move || {
        let collected = status.cluster().await;
        let cluster = if shows_private {
            &collected.full
        } else {
            &collected.public
        };
        (headers("application/json"), Json(cluster)).into_response()
    });
    let files = |router: Router, (path, kind, text)| router.route(path, get(async move || (headers(kind), text)));
    FILES.into_iter().fold(Router::new().route("/status.json", data), files)
}
