//! `corelane get instances`: the sidecars that have registered.

use controlplane::api::{InstanceList, InstanceStatus};
use controlplane::mesh::AppProtocol;
use controlplane::table::table;

use super::{Format, GetOptions, error_message, show};
use crate::stdout::print_text;

/// Lists the instances of one service, or of all.
pub(super) fn get(options: &GetOptions, name: Option<&str>) -> Result<(), String> {
    let mut list: InstanceList =
        options.server.client()?.get("/api/v1/instances").map_err(error_message)?;
    let namespace = options.namespace.as_deref();
    let namespace = namespace.or(name.filter(|_| !options.all_namespaces).map(|_| "default"));
    list.items.retain(|InstanceStatus { service, .. }| {
        name.is_some_and(|name| name.contains('/') && name.parse().ok().as_ref() == Some(service))
            || name.is_none_or(|name| name == service.name())
                && namespace.is_none_or(|namespace| namespace == service.namespace())
    });
    print_text(&match options.output {
        Format::Table => rows(&list),
        Format::Yaml => show::yaml_of(&list)?,
        Format::Json => show::json_of(&list)?,
    })
}

fn rows(list: &InstanceList) -> String {
    let port = |(port, protocol): (&u16, &AppProtocol)| match protocol {
        AppProtocol::Tcp => port.to_string(),
        AppProtocol::Http => format!("{port}/http"),
        AppProtocol::Grpc => format!("{port}/grpc"),
    };
    let mut rows = vec![["SERVICE", "ADDRESS", "STATE", "PORTS"].map(String::from).to_vec()];
    rows.extend(list.items.iter().map(|instance| {
        vec![
            instance.service.to_string(),
            instance.address.to_string(),
            if instance.ready { "ready" } else { "down" }.into(),
            instance.ports.iter().map(port).collect::<Vec<_>>().join(","),
        ]
    }));
    table(&rows)
}
