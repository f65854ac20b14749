//! Uploads a file: in one request, or in parts. S3 and OSS have the same protocol for both.

use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use md5::{Digest as _, Md5};
use nydus_rafs::Algorithm;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::bucket::{PARALLEL, Remote, StoreError, read_range};
use crate::http::loggable;
use crate::registry::objects::{elements, refusal};
use crate::registry::{Access, Call, RegistryError};

/// The size of a part, unless that would give more than [`MAX_PARTS`].
const PART: u64 = 16 << 20;
/// The limit of both services.
const MAX_PARTS: u64 = 10_000;
/// A response may take this long, and a second for each [`SLOWEST`] bytes of the request.
const PATIENCE: Duration = Duration::from_secs(60);
const SLOWEST: u64 = 32 << 10;
const MAX_ANSWER: usize = 64 << 10;

impl Remote {
    /// Uploads `file` as the object `name`: with one PUT if it is small, and otherwise as a multipart upload.
    pub(super) async fn upload(
        &self,
        name: &str,
        file: &Path,
        size: u64,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(), StoreError> {
        let failed = |error| self.failed("write", name, error);
        if size <= PART {
            let body = read_range(file, 0..size).await?;
            return self
                .request(Method::PUT, name, "", body)
                .await
                .map(|_| progress(size))
                .map_err(failed);
        }

        let (_, answer) = self
            .request(Method::POST, name, "uploads", Bytes::new())
            .await
            .map_err(failed)?;
        let id = elements(&answer, "UploadId")
            .next()
            .ok_or_else(|| failed(self.without(name, "an `UploadId`")))?;
        let upload = format!("uploadId={}", utf8_percent_encode(&id, NON_ALPHANUMERIC));
        let outcome = self.upload_parts(name, &upload, file, size, progress).await;
        if outcome.is_err()
            && let Err(error) = self.request_once(Method::DELETE, name, &upload, Bytes::new()).await
        {
            tracing::warn!(
                %error,
                "cannot abort the upload of {name}; its parts stay until a lifecycle rule removes them"
            );
        }
        outcome
    }

    /// Sends the parts of a multipart upload in parallel, and completes it. `upload` is the query with its ID.
    async fn upload_parts(
        &self,
        name: &str,
        upload: &str,
        file: &Path,
        size: u64,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(), StoreError> {
        let failed = |error| self.failed("write", name, error);
        let part = PART.max(size.div_ceil(MAX_PARTS));
        let put = |number: u64| async move {
            let body = read_range(file, (number - 1) * part..size.min(number * part)).await?;
            let length = body.len() as u64;
            let query = format!("partNumber={number}&{upload}");
            let (headers, _) = self.request(Method::PUT, name, &query, body).await.map_err(failed)?;
            let tag = headers.get(ETAG).and_then(|tag| tag.to_str().ok());
            let tag = tag.ok_or_else(|| failed(self.without(name, "an `ETag`")))?;
            progress(length);
            let tag = tag.replace('&', "&amp;").replace('<', "&lt;");
            Ok::<_, StoreError>(format!(
                "<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>"
            ))
        };
        let parts: String = futures::stream::iter(1..=size.div_ceil(part))
            .map(put)
            .buffered(PARALLEL)
            .try_collect()
            .await?;

        let list = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        match self.request(Method::POST, name, upload, list.into()).await {
            Ok((_, answer)) if answer.contains("<CompleteMultipartUploadResult") => Ok(()),
            Ok(_) => Err(failed(self.without(name, "a `CompleteMultipartUploadResult`"))),
            // An earlier attempt whose response was lost may have completed the upload, which the object's size shows.
            Err(error) if refusal::has_code(&error, "NoSuchUpload") => {
                let stored = self.size(name).await.map_err(failed)?;
                if stored == Some(size) {
                    Ok(())
                } else {
                    Err(failed(error))
                }
            }
            Err(error) => Err(failed(error)),
        }
    }

    fn without(&self, name: &str, what: &str) -> RegistryError {
        RegistryError::form(loggable(&self.objects.url(name)), format!("without {what}"))
    }

    async fn request(&self, method: Method, name: &str, query: &str, body: Bytes) -> Result<Answer, RegistryError> {
        self.retried(|| self.request_once(method.clone(), name, query, body.clone()))
            .await
    }

    /// Sends one request of an upload without retries, and returns the headers and the text of the response.
    async fn request_once(
        &self,
        method: Method,
        name: &str,
        query: &str,
        body: Bytes,
    ) -> Result<Answer, RegistryError> {
        let mut url = self.objects.url(name);
        url.set_query(Some(query).filter(|query| !query.is_empty()));
        let mut call = Call::new(method, url, "", Access::Push);
        self.attach_body(&mut call, body);

        let response = self.client.call(&call).await?;
        let response = self
            .client
            .expect(&call.method, response, &[StatusCode::OK, StatusCode::NO_CONTENT])
            .await?;
        let headers = response.headers().clone();
        let url = loggable(&call.url);
        let mut answer = self.client.http().body(response);
        // S3 sends the status before it joins the parts, and reports a failure of that in the body.
        answer.stall = PATIENCE;
        let (body, is_whole) = answer.beginning(MAX_ANSWER).await;
        let text = String::from_utf8_lossy(&body).into_owned();

        // Such a failure is reported as a 500, so that it is retried like one.
        if text.contains("<Error>") {
            return Err(refusal::refused(
                call.method,
                url,
                StatusCode::INTERNAL_SERVER_ERROR,
                body,
            ));
        }
        if !is_whole {
            return Err(RegistryError::form(url, "with an incomplete or oversized body"));
        }
        Ok((headers, text))
    }

    /// Gives a call its body, with the content type, the checksums and a timeout that grows with the size.
    fn attach_body(&self, call: &mut Call<'_>, body: Bytes) {
        let kind = if call.method == Method::POST && !body.is_empty() {
            "application/xml"
        } else {
            "application/octet-stream"
        };
        call.own_headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        if self.objects.is_s3() {
            // The store rejects a body that has changed on its way.
            let sum = HeaderValue::try_from(Algorithm::Sha256.digest(&body).to_string());
            call.own_headers
                .insert("x-amz-content-sha256", sum.expect("hex digits are a header"));
        }
        if call.method == Method::PUT {
            // A bucket with Object Lock requires a checksum, and this is the one that all stores know.
            let sum = HeaderValue::try_from(STANDARD.encode(Md5::digest(&body)));
            call.own_headers.insert("content-md5", sum.expect("base64 is a header"));
        }
        call.headers.insert(CONTENT_LENGTH, body.len().into());
        call.patience = Some(PATIENCE + Duration::from_secs(body.len() as u64 / SLOWEST));
        call.body = Some(body);
    }
}

/// The headers and the body of a response.
type Answer = (HeaderMap, String);
