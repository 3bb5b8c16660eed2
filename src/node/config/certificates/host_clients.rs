//! The client CAs of single hosts, and their session ticket keys.

use std::collections::HashMap;

use documents::compile::{ClientCa, HostClientAuth};
use driver::tls::{ClientAuthorities, HostOptions, Tickets};
use routing::config::access::ClientAuthId;

/// The hosts that have their own settings for client certificates.
#[derive(Default)]
pub(crate) struct HostClients {
    hosts: Vec<HostClientAuth>,
    /// Resumption skips client verification, so each host and CA has its own ticket keys.
    tickets: HashMap<ClientAuthId, Tickets>,
}

impl HostClients {
    /// Replaces the hosts. Sessions of the unchanged ones can still be resumed.
    pub(crate) fn set(&mut self, hosts: Vec<HostClientAuth>) -> Result<(), String> {
        let mut tickets = HashMap::new();
        for ca in hosts.iter().filter_map(|host| host.ca.as_ref()) {
            let kept = self.tickets.get(&ca.id).cloned();
            tickets.insert(ca.id, kept.map_or_else(Tickets::new, Ok)?);
        }

        *self = Self { hosts, tickets };
        Ok(())
    }

    /// The TLS options of the hosts on `port`, by server name.
    pub(super) fn of_port(
        &self,
        port: u16,
    ) -> Result<HashMap<String, Option<HostOptions>>, String> {
        let mut all = HashMap::new();
        for host in self.hosts.iter().filter(|host| host.port == port) {
            let options = host.ca.as_ref().map(|ca| self.options(ca)).transpose()?;
            all.insert(host.hostname.clone(), options);
        }
        Ok(all)
    }

    /// Each host that has client CAs, with their PEM.
    pub(super) fn bundles(&self) -> impl Iterator<Item = (&str, &str)> {
        self.hosts.iter().filter_map(|host| Some((&*host.hostname, &*host.ca.as_ref()?.pem)))
    }

    fn options(&self, ca: &ClientCa) -> Result<HostOptions, String> {
        Ok(HostOptions {
            id: ca.id,
            clients: ClientAuthorities::from_pem(ca.pem.as_bytes())?,
            is_client_auth_optional: ca.is_optional,
            max_intermediates: ca.max_intermediates,
            tickets: self.tickets[&ca.id].clone(),
        })
    }
}
