//! Authenticated connections between members.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::identity::Identity;
use super::key::ClusterKeys;
use super::peer::Peer;
use super::proof::{self, Channel, ProofError};
use super::tls::{self, Tls};

/// Applies to the TCP connect and to the TLS handshake separately.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Read buffer size: TLS alone would read 4 KiB at a time.
const READ_BUFFER: usize = 32 << 10;
/// The same at the end that receives pieces.
const PIECE_READ_BUFFER: usize = 128 << 10;

/// Limits a socket's unsent bytes. With the default of megabytes, uploads would seem to end at once, and later frames
/// would wait behind them.
const MAX_UNSENT: u32 = 128 << 10;

/// The pause before a second and a third attempt to connect.
const REDIAL: Duration = Duration::from_millis(150);

/// Called when the peer has answered a step of a handshake.
pub(crate) type OnStep<'a> = &'a (dyn Fn() + Sync);

pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Why a peer connection cannot be established.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The port is closed or filtered.
    #[error("peer unreachable: {0}; check that nydus-p2p runs there and that its swarm.listen port is open for TCP")]
    Connect(io::Error),
    /// TLS failed, or the connection under it.
    #[error("{}", describe_tls(.0))]
    Tls(io::Error),
    /// The peer is not a member, or not the expected one.
    #[error(transparent)]
    Proof(#[from] ProofError),
}

impl LinkError {
    /// Whether the peer closed or reset the connection during a handshake, as a killed process does.
    pub(crate) fn is_disconnect(&self) -> bool {
        matches!(self, Self::Tls(error) | Self::Proof(ProofError::Io(error)) if is_disconnect(error))
    }

    pub fn is_timeout(&self) -> bool {
        matches!(self, Self::Connect(error) | Self::Tls(error) if error.kind() == io::ErrorKind::TimedOut)
            || matches!(self, Self::Proof(ProofError::Silent))
    }
}

fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(
        error.kind(),
        UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe
    )
}

/// A peer without TLS greets at once, so silence is no sign of that.
fn describe_tls(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::TimedOut || is_disconnect(error) {
        format!("peer does not answer: {error}; check its nydus-p2p, its load and the network")
    } else {
        format!("the TLS handshake failed: {error}; check that `swarm.tls` is the same on both nodes")
    }
}

/// A connection to an authenticated member.
pub(crate) struct Link {
    pub peer: Peer,
    pub stream: Box<dyn Duplex>,
}

impl Link {
    fn new(peer: Peer, stream: impl Duplex + 'static) -> Self {
        let stream = Box::new(stream);
        Self { peer, stream }
    }
}

/// Opens and accepts links.
#[derive(Debug, Clone)]
pub(super) struct Linker {
    pub identity: Arc<Identity>,
    pub keys: ClusterKeys,
    /// None if `swarm.tls` is off.
    pub(super) tls: Option<Tls>,
}

impl Linker {
    /// Connects to `address`, where `expected` should be.
    pub(crate) async fn connect(&self, address: SocketAddr, expected: Option<Peer>) -> Result<Link, LinkError> {
        self.connect_with(address, expected, &|| ()).await
    }

    /// Connects to a peer, and both prove that they have the cluster key. `on_step` is called after each step of the
    /// handshake, as a sign that the peer is alive.
    pub(super) async fn connect_with(
        &self,
        address: SocketAddr,
        expected: Option<Peer>,
        on_step: OnStep<'_>,
    ) -> Result<Link, LinkError> {
        let timed_out = || io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {TIMEOUT:?}"));
        let connecting = tokio::time::timeout(TIMEOUT, dial(address)).await;
        let mut stream = connecting
            .unwrap_or_else(|_| Err(timed_out()))
            .map_err(LinkError::Connect)?;
        on_step();
        stream.set_nodelay(true).map_err(LinkError::Connect)?;

        let Some(tls) = &self.tls else {
            let peer = proof::connect(&mut stream, &self.identity, &self.keys, Channel::PLAIN, expected).await?;
            return Ok(Link::new(peer, stream));
        };

        let name = ServerName::from(address.ip());
        let stream = BufReader::with_capacity(PIECE_READ_BUFFER, stream);
        let handshake = TlsConnector::from(tls.client.clone()).connect(name, stream);
        let result = tokio::time::timeout(TIMEOUT, handshake).await;
        let mut stream = result.unwrap_or_else(|_| Err(timed_out())).map_err(LinkError::Tls)?;
        // The proof covers keying material of this TLS session, so that it cannot be relayed to another.
        let (_, session) = stream.get_ref();
        let exported = session.export_keying_material([0; 32], tls::EXPORTED, None);
        let channel = channel(session.peer_certificates(), exported)?;
        on_step();
        let peer = proof::connect(&mut stream, &self.identity, &self.keys, channel, expected).await;
        let peer = peer.map_err(|error| match error {
            // The TLS handshake has succeeded, so a disconnect must not be reported as a mismatch of the TLS settings.
            ProofError::Io(error) if is_disconnect(&error) => LinkError::Tls(error),
            error => error.into(),
        })?;
        on_step();
        Ok(Link::new(peer, stream))
    }

    /// Authenticates an incoming connection.
    pub(crate) async fn accept(&self, mut stream: TcpStream) -> Result<Link, LinkError> {
        stream.set_nodelay(true).map_err(LinkError::Connect)?;
        // With megabytes of unsent data, uploads would seem to end at once, and later frames would wait behind them.
        socket2::SockRef::from(&stream)
            .set_tcp_notsent_lowat(MAX_UNSENT)
            .map_err(LinkError::Connect)?;

        let Some(tls) = &self.tls else {
            let peer = proof::accept(&mut stream, &self.identity, &self.keys, Channel::PLAIN).await?;
            return Ok(Link::new(peer, stream));
        };

        let timed_out = || io::Error::new(io::ErrorKind::TimedOut, format!("no handshake within {TIMEOUT:?}"));
        let stream = BufReader::with_capacity(READ_BUFFER, stream);
        let result = tokio::time::timeout(TIMEOUT, TlsAcceptor::from(tls.server.clone()).accept(stream)).await;
        let mut stream = result.unwrap_or_else(|_| Err(timed_out())).map_err(LinkError::Tls)?;
        // The proof of the cluster key covers keying material of this TLS session, so that it cannot be relayed.
        let (_, session) = stream.get_ref();
        let exported = session.export_keying_material([0; 32], tls::EXPORTED, None);
        let channel = channel(session.peer_certificates(), exported)?;
        let peer = proof::accept(&mut stream, &self.identity, &self.keys, channel).await?;
        Ok(Link::new(peer, stream))
    }
}

/// Redials early: TCP retransmits a dropped SYN only after a second, by when the peer has timed out.
async fn dial(address: SocketAddr) -> io::Result<TcpStream> {
    let after = async |pause| {
        tokio::time::sleep(pause).await;
        TcpStream::connect(address).await
    };
    tokio::select! {
        biased;
        first = TcpStream::connect(address) => first,
        second = after(REDIAL) => second,
        third = after(REDIAL * 2) => third,
    }
}

fn channel(
    shown: Option<&[rustls::pki_types::CertificateDer<'_>]>,
    exported: Result<[u8; 32], rustls::Error>,
) -> Result<Channel, LinkError> {
    let exported = exported.map_err(|error| LinkError::Tls(io::Error::other(error)))?;
    let peer = tls::peer(shown).ok_or(ProofError::Stranger)?;
    Ok(Channel {
        peer: Some(peer),
        exported,
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::super::key::ClusterKey;
    use super::*;

    fn linker(seed: u8, key: u8, tls: bool) -> Linker {
        let identity = Arc::new(Identity::from_seed([seed; 32]));
        let tls = tls.then(|| Tls::new(&identity).unwrap());
        Linker {
            identity,
            keys: ClusterKey::new([key; 32]).into(),
            tls,
        }
    }

    async fn handshake(server: Linker, client: Linker, expected: Option<Peer>) -> [Result<Peer, String>; 2] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let mut link = server.accept(stream).await.map_err(|error| error.to_string())?;
            let mut text = [0; 4];
            link.stream
                .read_exact(&mut text)
                .await
                .map_err(|error| error.to_string())?;
            assert_eq!(&text, b"ping");
            Ok(link.peer)
        });
        let dialled = match client.connect(address, expected).await {
            Ok(mut link) => {
                link.stream.write_all(b"ping").await.unwrap();
                link.stream.flush().await.unwrap();
                Ok(link.peer)
            }
            Err(error) => Err(error.to_string()),
        };
        [serving.await.unwrap(), dialled]
    }

    fn peer(seed: u8) -> Peer {
        Identity::from_seed([seed; 32]).peer()
    }

    #[tokio::test]
    async fn members_authenticate_with_and_without_tls() {
        for tls in [true, false] {
            let met = handshake(linker(1, 7, tls), linker(2, 7, tls), Some(peer(1))).await;
            assert_eq!(met, [Ok(peer(2)), Ok(peer(1))]);
        }
    }

    #[tokio::test]
    async fn silent_or_dying_peer_is_no_tls_mismatch() {
        for dies in [true, false] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let client = linker(2, 7, true);
            let server = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.read_u8().await.unwrap();
                (!dies).then(tokio::time::pause).map(|()| stream)
            };
            let (dialled, _open) = tokio::join!(client.connect(listener.local_addr().unwrap(), None), server);
            let message = dialled.err().unwrap().to_string();
            assert!(
                message.contains("does not answer") && !message.contains("swarm.tls"),
                "{message}"
            );
        }
    }

    #[tokio::test]
    async fn handshake_mismatches_report_their_cause() {
        for tls in [true, false] {
            let [_, dialled] = handshake(linker(1, 7, tls), linker(2, 7, tls), Some(peer(3))).await;
            assert!(dialled.unwrap_err().contains(&peer(3).to_string()));
            let both = handshake(linker(1, 7, tls), linker(2, 8, tls), None).await;
            assert!(
                both.iter()
                    .all(|message| message.as_ref().unwrap_err().contains("cluster_key_file")),
                "{both:?}"
            );
            let [_, dialled] = handshake(linker(1, 7, tls), linker(2, 7, !tls), None).await;
            assert!(
                dialled.as_ref().is_err_and(|message| message.contains("swarm.tls")),
                "{dialled:?}"
            );
        }
    }
}
