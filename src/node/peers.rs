//! Connects the control plane's view of the cluster to the data plane.

use std::net::TcpStream;
use std::os::fd::OwnedFd;

use base::link::Preface;
use controlplane::{ClusterState, DataPlane, LinkHandler, LinkTls};
use dataplane::peer::{IncomingLink, LinkSecurity, Member, PeerDirectory, PeerLinks};

/// The data plane, as the cluster sees it.
#[derive(Debug)]
pub(crate) struct ClusterBridge {
    pub(crate) links: PeerLinks,
}

impl LinkHandler for ClusterBridge {
    fn accept_link(&self, preface: Preface, socket: TcpStream) {
        self.links.route(IncomingLink { preface, socket: OwnedFd::from(socket).into() });
    }
}

impl DataPlane for ClusterBridge {
    fn update(&self, cluster: &ClusterState) {
        self.links.publish(&directory(cluster));
    }
}

fn directory(cluster: &ClusterState) -> PeerDirectory {
    let members = cluster.members.iter().map(|(&node, peer)| {
        let server_name = LinkTls::server_name(node);
        (node, Member { host: peer.host.clone(), address: peer.socket, server_name })
    });
    let LinkTls { client, server } = cluster.tls.clone();
    let security = Some(LinkSecurity { client, server, node_of: LinkTls::node_of });
    PeerDirectory { me: cluster.me, members: members.collect(), security }
}
