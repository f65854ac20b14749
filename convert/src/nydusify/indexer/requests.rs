//! Lets a pipeline ask for the index of an image, and wait for it.
//!
//! A request is an entry of a ConfigMap, and the indexer writes its answer into the same entry. So the API server decides
//! who may ask, and the right to do so gives nothing else.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use nydus_host::text;
use nydus_registry::registry::Reference;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::catalog::Answer;
use super::cluster::{Cluster, canonical};
use super::repository::Ability;
use super::signer::{Signer, report_change};
use super::{HOUR, Time, now};

const CONFIG_MAP: &str = "requests";
const POLL: Duration = Duration::from_secs(2);
/// For one exchange with the API server.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Those that are served at a time. The others wait.
const MAX_REQUESTS: usize = 100;
/// An entry that its pipeline has left behind is deleted after this long.
const LIFETIME: u64 = 6 * HOUR;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Request {
    image: String,
    /// None until the indexer has seen it.
    answer: Option<Answer>,
}

async fn entries(cluster: &Cluster) -> Result<BTreeMap<String, String>> {
    let read = timeout(TIMEOUT, cluster.config_map(CONFIG_MAP)).await;
    Ok(read
        .context("the API server does not answer")??
        .data
        .unwrap_or_default())
}

/// Deletes the entry without a `request`.
async fn write(cluster: &Cluster, id: &str, request: Option<&Request>) -> Result<()> {
    let text = request.map(serde_json::to_string).transpose()?;
    let written = timeout(TIMEOUT, cluster.patch(CONFIG_MAP, json!({"data": {id: text}}))).await;
    written.context("the API server does not answer")?
}

impl Signer<'_> {
    pub(super) async fn keep_answering(&self) {
        let mut failure = String::new();
        let mut first_seen = HashMap::new();
        loop {
            report_change(&mut failure, "answer requests", self.answer(&mut first_seen).await);
            sleep(POLL).await;
        }
    }

    async fn answer(&self, first_seen: &mut HashMap<String, Time>) -> Result<()> {
        // The platforms are not known before.
        if self.knowledge().catalog.surveyed == 0 {
            return Ok(());
        }
        let entries = entries(&self.cluster).await?;
        first_seen.retain(|id, _| entries.contains_key(id));
        let mut open = 0;
        for (id, text) in &entries {
            let request = serde_json::from_str::<Request>(text).ok();
            let is_left = first_seen.get(id).is_some_and(|seen| now() > seen + LIFETIME);
            let Some(mut request) = request.filter(|_| !is_left) else {
                write(&self.cluster, id, None).await?;
                continue;
            };
            let is_open = matches!(request.answer, None | Some(Answer::Waiting(_)));
            open += usize::from(is_open);
            if is_open && open > MAX_REQUESTS {
                continue;
            }
            let is_new = !first_seen.contains_key(id);
            first_seen.entry(id.clone()).or_insert_with(now);
            if !is_open {
                continue;
            }
            let mut answer = self
                .knowledge()
                .catalog
                .request(&canonical(&request.image), is_new, now());
            // A push that waits for room has not ended, and so has given its image no reason.
            if let Answer::Waiting(reason) = &mut answer
                && let Some(advice) = self.knowledge().troubles.get(&Ability::Push)
            {
                *reason = (*advice).to_owned();
            }
            if request.answer.replace(answer.clone()) != Some(answer) {
                write(&self.cluster, id, Some(&request)).await?;
            }
        }
        Ok(())
    }
}

/// `nydusify indexer request`.
#[derive(Debug)]
pub struct Ask {
    /// It must have been pushed.
    pub image: Reference,
    /// That of the chart's release.
    pub namespace: String,
    /// That of the indexer's Deployment.
    pub name: String,
    /// How long to wait.
    pub timeout: Duration,
}

impl Ask {
    /// Returns once the image has its index, or needs none.
    ///
    /// # Errors
    ///
    /// If the API server refuses, the indexer cannot index the image, or the time is over.
    pub async fn run(&self) -> Result<()> {
        let Self {
            image, namespace, name, ..
        } = self;
        let cluster = Cluster::connect(name, Some(namespace)).await?;
        let id = format!("{:016x}", getrandom::u64().context("naming the request")?);
        let mut request = Request {
            image: image.to_string(),
            answer: None,
        };
        write(&cluster, &id, Some(&request)).await.with_context(|| {
            format!(
                "asking the indexer in the namespace {namespace}; check --namespace and --name, and bind the Role \
                 {name}-requester to this account"
            )
        })?;

        // At the limit, the request's last state says why.
        drop(timeout(self.timeout, await_answer(&cluster, &id, &mut request)).await);
        if let Err(error) = write(&cluster, &id, None).await {
            tracing::warn!("the indexer deletes this request later: {error:#}");
        }
        let waited = humantime::format_duration(self.timeout);
        match request.answer {
            Some(Answer::Indexed(digest)) => tracing::info!(digest, "{image} is indexed"),
            Some(Answer::Unfit(reason)) => tracing::info!("{image} gets no index: {}", text::printable(&reason)),
            Some(Answer::Failed(reason)) => bail!("{image} cannot be indexed: {}", text::printable(&reason)),
            Some(Answer::Waiting(reason)) => bail!(
                "{image} has no index after {waited}: {}; the indexer goes on, and --timeout waits longer",
                text::printable(&reason)
            ),
            None => bail!("the indexer has not answered within {waited}: see the Deployment {name}"),
        }
        Ok(())
    }
}

/// Keeps `request` current until its answer is final. The API server may restart meanwhile.
async fn await_answer(cluster: &Cluster, id: &str, request: &mut Request) {
    let mut failure = String::new();
    while matches!(request.answer, None | Some(Answer::Waiting(_))) {
        sleep(POLL / 4).await;
        let read = async {
            match entries(cluster).await?.get(id) {
                Some(text) => *request = serde_json::from_str(text)?,
                // The ConfigMap was replaced.
                None => write(cluster, id, Some(request)).await?,
            }
            Ok(())
        };
        report_change(&mut failure, "read the indexer's answer", read.await);
    }
}
