//! The annotations with which a pod adjusts its sidecar.

use controlplane::mesh::PortRanges;
use serde_json::Value;
use tracing::level_filters::LevelFilter;

use super::inject::InjectError;
use super::resources::{Overrides, quantity};
use crate::objects::text;

const PREFIX: &str = "corelane.dev/";

/// The validated annotations of a pod.
#[derive(Debug, Default)]
pub(super) struct Annotations<'a> {
    pub(super) skip_inbound_ports: PortRanges,
    pub(super) skip_outbound_ports: PortRanges,
    pub(super) resources: Overrides<'a>,
    pub(super) log_level: Option<&'a str>,
    pub(super) access_log: Option<bool>,
    pub(super) rewrite_http_probes: Option<bool>,
    pub(super) cni: Option<bool>,
    /// A message for each annotation with our prefix that has no meaning.
    pub(super) warnings: Vec<String>,
}

impl<'a> Annotations<'a> {
    pub(super) fn read(pod: &'a Value) -> Result<Self, InjectError> {
        let mut all = Self::default();
        for (key, value) in pod["metadata"]["annotations"].as_object().into_iter().flatten() {
            let Some(name) = key.strip_prefix(PREFIX) else { continue };
            all.set(name, text(value))
                .map_err(|expected| InjectError::Annotation { name: key.clone(), expected })?;
        }
        Ok(all)
    }

    /// Parses and stores one annotation. The error describes the expected value.
    fn set(&mut self, name: &str, value: &'a str) -> Result<(), &'static str> {
        let ports = || value.parse().map_err(|_| "ports and ranges, as in 25,8000-8100");
        let flag = || value.parse().map(Some).map_err(|_| "true or false");
        let amount =
            || quantity(value).map(|_| Some(value)).ok_or("a quantity, as in 100m or 64Mi");
        match name {
            "skip-inbound-ports" => self.skip_inbound_ports = ports()?,
            "skip-outbound-ports" => self.skip_outbound_ports = ports()?,
            "sidecar-cpu-request" => self.resources.cpu.request = amount()?,
            "sidecar-cpu-limit" => self.resources.cpu.limit = amount()?,
            "sidecar-memory-request" => self.resources.memory.request = amount()?,
            "sidecar-memory-limit" => self.resources.memory.limit = amount()?,
            "log-level" if is_log_filter(value) => self.log_level = Some(value),
            "log-level" => return Err("a level, as in debug or info,dataplane=debug"),
            "access-log" => self.access_log = flag()?,
            "rewrite-http-probes" => self.rewrite_http_probes = flag()?,
            "cni" => self.cni = flag()?,
            "inject" => self.warnings.push(format!("{PREFIX}inject counts only as a label")),
            _ => self.warnings.push(format!("the annotation {PREFIX}{name} is unknown")),
        }
        Ok(())
    }
}

/// Whether `--log-level` accepts the text. A sidecar with a wrong flag would never start.
fn is_log_filter(filter: &str) -> bool {
    filter.split(',').map(str::trim).all(|part| {
        let level = part.split_once('=').map_or(part, |(_, level)| level);
        !part.starts_with('=')
            && level.starts_with(|first: char| first.is_ascii_alphabetic())
            && level.parse::<LevelFilter>().is_ok()
    })
}
