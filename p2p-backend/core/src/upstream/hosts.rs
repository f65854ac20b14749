//! Reads a registry at the hosts that the node has for it, in their order.
//!
//! A caller has one `Authorization`, for the challenge that it got. So a host before the last is asked anonymously,
//! with a token of the mirror's own if need be. The first host that refuses this is the caller's: its challenge is
//! relayed, and no other host sees the answer to it ([`Challengers`]).

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nydus_host::sync::lock;
use nydus_registry::Credential;
use nydus_registry::hosts::{Host, Hosts, is_same_host};
use nydus_registry::http::{HttpError, Pools, ProxyVariables, Reach};
use nydus_registry::registry::{Client, ClientOptions, RegistryError};
use url::Url;

use super::Call;
use super::challengers::Challengers;
use super::link::Link;

/// A request that fails, or is given up, after this long has met a host that does not answer.
const SILENCE: Duration = Duration::from_secs(2);
/// Such a host is asked after the others for this long.
const SILENT_FOR: Duration = Duration::from_secs(60);

/// Whether a URL is that of the mirror that listens at `listen`.
pub(crate) fn is_own_host(url: &Url, listen: SocketAddr) -> bool {
    is_same_host(url, &own_address(listen))
}

pub(super) fn own_address(listen: SocketAddr) -> String {
    if listen.ip().is_unspecified() {
        format!("localhost:{}", listen.port())
    } else {
        listen.to_string()
    }
}

/// The node's hosts, as this mirror may use them.
#[derive(Debug, Clone)]
pub struct Table {
    pub hosts: Arc<Hosts>,
    pub listen: SocketAddr,
    pub(super) pools: Pools,
}

impl Table {
    /// Returns the hosts of a registry, without this mirror itself.
    pub(crate) fn of(&self, registry: &str) -> Vec<Host> {
        let mut hosts = self.hosts.of(registry);
        hosts.retain(|host| !host.url().is_some_and(|url| is_own_host(&url, self.listen)));
        if hosts.is_empty() {
            vec![self.bare_host(None)]
        } else {
            hosts
        }
    }

    /// Returns the host for a registry that has this `url` in the mirror's configuration, if it gains containerd's
    /// proxy or account.
    pub(crate) fn at(&self, registry: &str, url: &Url) -> Option<Host> {
        let host = self.bare_host(Some(format!("{}/v2", url.origin().ascii_serialization())));
        let is_registry = url.path() == "/" && !host.is_foreign_to(registry);
        let gains = host.proxy != ProxyVariables::default() || self.account(registry, &host).is_some();
        (is_registry && gains).then_some(host)
    }

    fn bare_host(&self, root: Option<String>) -> Host {
        Host {
            root,
            proxy: self.hosts.proxy.clone(),
            ..Host::default()
        }
    }

    /// Returns the account in containerd's configuration for a host, if that is lent.
    pub(crate) fn account(&self, registry: &str, host: &Host) -> Option<Credential> {
        let name = host.authority(registry);
        let account = Credential::from_auth(self.hosts.accounts.get(&name)?);
        let account =
            account.inspect_err(|error| tracing::warn!(host = name, %error, "containerd's account is invalid"));
        account.ok().filter(|account| *account != Credential::Anonymous)
    }

    /// Whether a host is read with something of the node's that may open private content.
    pub(crate) fn lends(&self, registry: &str, host: &Host) -> bool {
        host.has_secrets() || self.account(registry, host).is_some()
    }

    /// Builds the clients for a registry and for each of the hosts that containerd has for it. `options` are those of
    /// the registry itself.
    pub(crate) fn link(&self, registry: &str, hosts: &[Host], options: &ClientOptions) -> Result<Link, RegistryError> {
        // This says whether callers read with the node's own account, client certificate or headers.
        let lends = options.credential != Credential::Anonymous || hosts.iter().any(|host| self.lends(registry, host));
        let mut links = Vec::new();
        for host in hosts {
            let mut options = options.clone();
            if host.root.is_some() {
                // The operator has named this address, and no caller, so it may be a private one.
                options.pools = self.pools.clone();
                options.reach = Reach::NotLinkLocal;
            }
            // Another server gets neither the registry's account nor its exemption from TLS verification.
            let is_foreign = host.is_foreign_to(registry);
            if is_foreign {
                options.credential = Credential::Anonymous;
                options.tls.skip_verify = false;
            }
            if options.credential == Credential::Anonymous {
                options.credential = self.account(registry, host).unwrap_or(Credential::Anonymous);
            }

            let has_account = options.credential != Credential::Anonymous;
            let client = Client::for_host(registry, host, options)?;
            // `true` makes the host trusted, so that it may be sent a caller's token.
            let mut link = Link::new(client.host().to_owned(), client, true, has_account);
            // Another server may lead back to this mirror, so its requests carry the hops that reveal a loop.
            link.may_be_mirror = is_foreign;
            links.push(HostLink {
                link,
                host: host.clone(),
                silent_since: Mutex::default(),
            });

            // The mirror lacks this host's client certificate or headers. containerd has them and would go no further,
            // so neither does the mirror. If it is refused, its callers read for themselves.
            if host.is_stripped {
                break;
            }
        }

        // This client serves tunnels and the registry's token service.
        let own = hosts.iter().rfind(|host| !host.is_foreign_to(registry)).cloned();
        let own = own.unwrap_or_else(|| self.bare_host(None));
        let client = Client::for_host(registry, &own, options.clone())?;
        let mut link = Link::new(registry.to_owned(), client, true, lends);
        link.hosts = links;
        Ok(link)
    }
}

/// One host of a registry.
#[derive(Debug)]
pub struct HostLink {
    link: Link,
    host: Host,
    silent_since: Mutex<Option<Instant>>,
}

impl HostLink {
    fn serves(&self, call: &Call<'_>) -> bool {
        self.host.resolves || call.repo.is_empty() || call.path.contains("/sha256:")
    }

    async fn timed<T>(&self, request: impl Future<Output = Result<T, RegistryError>>) -> Result<T, RegistryError> {
        let mut wait = Wait {
            host: self,
            began: Instant::now(),
            is_answered: false,
        };
        let outcome = request.await;
        wait.is_answered = !matches!(outcome, Err(RegistryError::Http(_)));
        outcome
    }
}

/// Notes a silent host also if the caller leaves before the request times out.
struct Wait<'h> {
    host: &'h HostLink,
    began: Instant,
    is_answered: bool,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if self.is_answered {
            *lock(&self.host.silent_since) = None;
        } else if self.began.elapsed() >= SILENCE {
            *lock(&self.host.silent_since) = Some(Instant::now());
        }
    }
}

/// Runs `ask` with each host of a registry until one succeeds, or with `link` itself if it has none.
///
/// A caller's token answers the challenge of one host, which `challengers` remembers. No other host may see it.
pub(super) async fn in_order<'l, 'c, T, F: Future<Output = Result<T, RegistryError>>>(
    link: &'l Link,
    challengers: &Arc<Challengers>,
    call: &Call<'c>,
    ask: impl Fn(&'l Link, Call<'c>) -> F,
) -> Result<T, RegistryError> {
    let (candidates, roots) = candidates(link);
    let chosen = challengers.of(call, &roots);
    let server = chosen
        .and_then(|index| candidates.get(index))
        .map(|host| host.client.host());
    // A token for another host is left out, so that the caller is challenged anew.
    let call = &Call {
        authorization: challengers.authorization(call, server),
        ..call.clone()
    };
    if link.hosts.is_empty() {
        let error = match ask(link, call.clone()).await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        if is_challenge(&error) && !call.as_mirror {
            // The only host is recorded too, so that its tokens do not go to a host that later replaces it.
            challengers.choose(call, &roots, 0).await;
        }
        return Err(error);
    }

    let mut hosts: Vec<_> = link.hosts.iter().filter(|host| host.serves(call)).collect();
    // Hosts that have lately not answered are asked last. `timed` records that below, and sets no timeout.
    hosts.sort_by_cached_key(|host| lock(&host.silent_since).filter(|since| since.elapsed() < SILENT_FOR));

    let mut errors = Vec::new();
    for host in hosts {
        let index = candidates
            .iter()
            .position(|candidate| std::ptr::eq(*candidate, &raw const host.link));
        // The caller's host is the chosen one, or else the last. The others are asked without the caller's token, and
        // so are all if the mirror answers challenges itself (`as_mirror`).
        let is_callers = index.is_some_and(|index| index == chosen.unwrap_or(candidates.len() - 1));
        if !is_callers || call.as_mirror {
            let anonymous = Call {
                authorization: None,
                as_mirror: true,
                ..call.clone()
            };
            let error = match host.timed(Box::pin(ask(&host.link, anonymous))).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let wants_login = is_challenge(&error) || (is_denial(&error) && host.link.client.was_challenged());
            // containerd logs in here and goes no further, so neither does the question whether content is public.
            if call.as_mirror && wants_login && index.is_some() {
                return Err(error);
            }
            // The first host that demands a login becomes the caller's, and is asked again below for its challenge.
            let may_be_chosen = chosen.is_none() && index.is_some();
            if !(wants_login && may_be_chosen) {
                tracing::debug!(host = host.link.name, %error, "asking the next host");
                if host.host.pulls && !is_challenge(&error) {
                    errors.push(error);
                }
                continue;
            }
        }

        let error = match host.timed(Box::pin(ask(&host.link, call.clone()))).await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        // A caller without a token gets the challenge at once, unless another host was chosen meanwhile.
        if let Some(index) = index.filter(|_| is_challenge(&error)) {
            if !challengers.choose(call, &roots, index).await {
                continue;
            }
            if call.authorization.is_none() {
                return Err(error);
            }
        }
        // Among errors of the same kind, that of the caller's host is reported.
        errors.insert(0, error);
    }
    Err(decisive_error(errors))
}

/// Chooses the error to report when all hosts have failed.
fn decisive_error(errors: Vec<RegistryError>) -> RegistryError {
    // A denial must not pass for an outage, in which old grants count. Content is missing only if every host says so.
    let error = errors
        .into_iter()
        .min_by_key(|error| (!is_denial(error), !error.is_transient()));
    error.unwrap_or_else(|| {
        let why =
            "hosts.toml has no host for this request that the mirror may use; see `capabilities` and mirror.lend_hosts";
        HttpError::Client(why.to_owned()).into()
    })
}

/// Returns the host that gets the `Authorization` of a repository's callers, if one is chosen.
pub(super) fn of_callers<'l>(link: &'l Link, challengers: &Challengers, call: &Call<'_>) -> Option<&'l Link> {
    let (candidates, roots) = candidates(link);
    candidates.get(challengers.of(call, &roots)?).copied()
}

/// Returns the hosts that may see a caller's credential, and their addresses.
fn candidates(link: &Link) -> (Vec<&Link>, Vec<String>) {
    let own = || link.client.host().to_owned();
    if link.hosts.is_empty() {
        return (vec![link], vec![own()]);
    }
    let hosts = link
        .hosts
        .iter()
        .filter(|host| host.host.pulls && !host.host.is_ignored_by_cri);
    hosts
        .map(|host| (&host.link, host.host.root.clone().unwrap_or_else(own)))
        .unzip()
}

fn is_challenge(error: &RegistryError) -> bool {
    error.status() == Some(http::StatusCode::UNAUTHORIZED)
}

fn is_denial(error: &RegistryError) -> bool {
    is_challenge(error) || error.status() == Some(http::StatusCode::FORBIDDEN)
}
