//! Limits the unauthenticated connections of the gossip port.
//!
//! libp2p's own limit knows no addresses, so one caller could keep all members out.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use libp2p::core::transport::{Boxed, DialOpts, ListenerId, TransportEvent};
use libp2p::multiaddr::{Multiaddr, Protocol};
use libp2p::{Transport, TransportError};
use nydus_control::listener::Slots;

/// A transport whose incoming connections hold a slot until their handshake ends.
pub(super) struct HandshakeLimit<O> {
    pub(super) transport: Boxed<O>,
    pub(super) slots: Arc<Slots>,
}

impl<O: 'static> Transport for HandshakeLimit<O> {
    type Output = O;
    type Error = io::Error;
    type ListenerUpgrade = BoxFuture<'static, io::Result<O>>;
    type Dial = BoxFuture<'static, io::Result<O>>;

    fn listen_on(&mut self, id: ListenerId, address: Multiaddr) -> Result<(), TransportError<io::Error>> {
        self.transport.listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.transport.remove_listener(id)
    }

    fn dial(&mut self, address: Multiaddr, options: DialOpts) -> Result<Self::Dial, TransportError<io::Error>> {
        self.transport.dial(address, options)
    }

    fn poll(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        let event = ready!(Pin::new(&mut self.transport).poll(context));
        let TransportEvent::Incoming { send_back_addr, .. } = &event else {
            return Poll::Ready(event);
        };
        let slot = match send_back_addr.iter().next() {
            Some(Protocol::Ip4(from)) => self.slots.for_handshake(from.into()),
            Some(Protocol::Ip6(from)) => self.slots.for_handshake(from.into()),
            _ => None,
        };
        let refusal = || io::Error::other("connection limit reached");
        Poll::Ready(event.map_upgrade(|handshake| match slot {
            None => async move { Err(refusal()) }.boxed(),
            Some(slot) => Box::pin(async move {
                tokio::select! {
                    ended = handshake => ended,
                    () = slot.displaced() => Err(refusal()),
                }
            }),
        }))
    }
}
