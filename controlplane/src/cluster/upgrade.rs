//! Hands a member's identity, Raft logs and peer port to a new process of the same node.

use std::net::TcpListener;

use raft::Group;

use super::Cluster;
use super::member::lock;

impl Cluster {
    /// Passes the leadership of both Raft groups to other voters, if this node has it.
    pub(crate) fn step_down(&self, jobs: Option<&Group>) {
        let groups = jobs.into_iter().chain([&*self.member.group]);
        self.runtime.block_on(futures_util::future::join_all(groups.map(Group::step_down)));
    }

    /// Stops all traffic with other nodes, and all writes of both Raft groups. Returns the peer port.
    pub(crate) fn release(&self, jobs: Option<&Group>) -> Option<TcpListener> {
        self.member.endpoint.close();
        let groups = jobs.into_iter().chain([&*self.member.group]);
        self.runtime.block_on(futures_util::future::join_all(groups.map(Group::stop)));
        lock(&self.listener).take()
    }
}
