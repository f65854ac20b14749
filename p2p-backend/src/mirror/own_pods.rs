//! Tells the node's own pods from other machines, whichever network plugin the node has.
//!
//! The kernel's route back to a pod ends at a virtual device of the node. That to any other caller leads through a
//! gateway, or to a device with other machines on it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use ipnet::IpNet;
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteType};
use rtnetlink::{Handle, RouteMessageBuilder};

/// For so long an admitted address is not looked up again. Some plugins give it to another node's pod afterwards.
const MEMORY: Duration = Duration::from_secs(10);
const MAX_PODS: usize = 1024;

/// The callers of `pod_listen`.
#[derive(Debug)]
pub(super) struct OwnPods {
    /// The key `pod_networks`.
    further: Vec<IpNet>,
    admitted: Mutex<Lru<IpAddr, Instant, MAX_PODS>>,
}

impl OwnPods {
    pub(super) fn new(further: Vec<IpNet>) -> Self {
        Self {
            further,
            admitted: Mutex::default(),
        }
    }

    /// Whether `address` is one of this node, of one of its pods, or in a further network.
    pub(super) async fn admits(&self, address: IpAddr) -> Result<bool> {
        let is_known = lock(&self.admitted)
            .get(&address)
            .is_some_and(|at| at.elapsed() < MEMORY);
        if is_known || self.further.iter().any(|network| network.contains(&address)) {
            return Ok(true);
        }
        let (connection, kernel, _) = rtnetlink::new_connection()?;
        let is_own = tokio::select! {
            is_own = is_own(&kernel, address) => is_own?,
            () = connection => anyhow::bail!("the kernel has closed the socket"),
        };
        if is_own {
            lock(&self.admitted).insert(address, Instant::now());
        }
        Ok(is_own)
    }
}

async fn is_own(kernel: &Handle, address: IpAddr) -> Result<bool> {
    let route = Route::to(kernel, address).await?;
    let Some(device) = route.device.filter(|_| !route.is_local) else {
        return Ok(route.is_local);
    };
    // Cilium routes the pods of all nodes through an address of this one, which lies among its own pods.
    if let Some(gateway) = route.gateway {
        return Ok(route.network.contains(&gateway) && Route::to(kernel, gateway).await?.is_local);
    }
    let links: Vec<LinkMessage> = kernel.link().get().execute().try_collect().await?;
    let link = links.iter().find(|link| link.header.index == device);
    Ok(match link.and_then(kind) {
        // With a wider route, it is the link to the other nodes of a cluster in containers.
        Some(InfoKind::Veth | InfoKind::Netkit) => route.network.prefix_len() == route.network.max_prefix_len(),
        Some(InfoKind::Bridge) => !has_outer_port(&links, device) && !is_way_out(kernel, device).await,
        Some(InfoKind::Other(name)) if name == "openvswitch" => !is_way_out(kernel, device).await,
        _ => false,
    })
}

fn kind(link: &LinkMessage) -> Option<&InfoKind> {
    let infos = link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::LinkInfo(infos) => Some(infos),
        _ => None,
    });
    infos?.iter().find_map(|info| match info {
        LinkInfo::Kind(kind) => Some(kind),
        _ => None,
    })
}

/// Whether a bridge joins more than containers and virtual machines.
fn has_outer_port(links: &[LinkMessage], bridge: u32) -> bool {
    let is_port = |link: &&LinkMessage| link.attributes.contains(&LinkAttribute::Controller(bridge));
    let is_inner = |link: &LinkMessage| matches!(kind(link), Some(InfoKind::Veth | InfoKind::Tun | InfoKind::Dummy));
    !links.iter().filter(is_port).all(is_inner)
}

/// Whether a default route uses `device`.
async fn is_way_out(kernel: &Handle, device: u32) -> bool {
    let far = [
        IpAddr::from(Ipv4Addr::new(192, 0, 2, 1)),
        Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    ];
    // The lookup fails for a family without a default route.
    let routes = futures::future::join_all(far.map(|address| Route::to(kernel, address))).await;
    routes.iter().flatten().any(|route| route.device == Some(device))
}

/// An entry of the routing table.
struct Route {
    is_local: bool,
    network: IpNet,
    /// None if it has several.
    device: Option<u32>,
    gateway: Option<IpAddr>,
}

impl Route {
    async fn to(kernel: &Handle, address: IpAddr) -> Result<Self> {
        let length = IpNet::from(address).prefix_len();
        let mut question = RouteMessageBuilder::<IpAddr>::new()
            .destination_prefix(address, length)?
            .build();
        // The kernel refuses the fields that the builder sets for a new route.
        question.header = rtnetlink::packet_route::route::RouteHeader {
            address_family: question.header.address_family,
            destination_prefix_length: length,
            flags: RouteFlags::FibMatch,
            ..Default::default()
        };
        let found = std::pin::pin!(kernel.route().get(question).execute())
            .try_next()
            .await?;
        let RouteMessage { header, attributes, .. } = found.context("there is no route")?;
        let mut route = Self {
            is_local: header.kind == RouteType::Local,
            network: IpNet::new(address, header.destination_prefix_length)?,
            device: None,
            gateway: None,
        };
        for attribute in attributes {
            match attribute {
                RouteAttribute::Oif(device) => route.device = Some(device),
                RouteAttribute::Gateway(RouteAddress::Inet(gateway)) => route.gateway = Some(gateway.into()),
                RouteAttribute::Gateway(RouteAddress::Inet6(gateway)) => route.gateway = Some(gateway.into()),
                // A gateway of the other family is never among the pods.
                RouteAttribute::Via(_) => return Ok(Self { device: None, ..route }),
                _ => {}
            }
        }
        Ok(route)
    }
}
