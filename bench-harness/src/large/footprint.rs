//! Measures the memory of idle shards and of JSON records.

use std::time::Duration;

use super::connection::key;
use super::server::{Layout, Server};
use super::{LargeError, Machine, Result, Subject, Table};
use crate::clients::redis::request;

const JSON_RECORDS: u64 = 200_000;
/// How long a node gets to finish its start.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// Adds what each further shard costs a node of Corelane without clients.
pub(crate) fn measure_idle_shards(
    (subject, machine): (&Subject, &Machine),
    table: &mut Table,
) -> Result<()> {
    let resident_bytes = |shards| {
        let mut server = Server::new(subject, machine)?;
        server.start(Layout::Shards(shards))?;
        std::thread::sleep(SETTLE_TIME);
        server.resident_bytes()
    };
    // A node has at most eight shards for each core.
    let many = 8 * machine.cores.len().min(4) as u16;
    for (few, more) in [(2, 4), (5, many)] {
        let bytes = (resident_bytes(more)? - resident_bytes(few)?) / f64::from(more - few);
        let title = format!("resident memory of an idle shard, from {few} to {more} shards");
        table.add(&title, format!("{:.1} MB", bytes / 1e6));
    }
    Ok(())
}

/// A customer with an address and three orders: about 220 bytes of text.
fn record(number: u64) -> String {
    let orders = [0, 1, 2].map(|id| format!(r#"{{"id":{id},"qty":1,"state":"paid"}}"#)).join(",");
    let address = r#"{"city":"Oslo","zip":"0150"}"#;
    format!(
        r#"{{"id":{number},"name":"user {number}","active":true,"address":{address},"tags":["a","b"],"orders":[{orders}]}}"#
    )
}

/// Adds the memory of a JSON record, if the server has the JSON commands.
pub(crate) fn measure_json(
    (subject, machine): (&Subject, &Machine),
    table: &mut Table,
) -> Result<()> {
    let flags = if subject.is_corelane { "--durability none" } else { "" };
    let mut server = Server::new(subject, machine)?.with_flags(flags);
    server.start(Layout::Shards(1))?;
    let mut connection = server.connect()?;
    match connection.call("JSON.SET first $ 1") {
        Err(LargeError::Reply(error)) if error.starts_with("ERR unknown command") => {
            table.add("bytes of a JSON record", "no JSON commands".into());
            return Ok(());
        }
        reply => reply?,
    };
    let before = (connection.info("used_memory")?.number()?, server.resident_bytes()?);
    connection.pipeline(0..JSON_RECORDS, |out, number| {
        request(out, &[b"JSON.SET", &key(number), b"$", record(number).as_bytes()]);
    })?;
    let used = connection.info("used_memory")?.number()?.saturating_sub(before.0) / JSON_RECORDS;
    let resident = (server.resident_bytes()? - before.1) / JSON_RECORDS as f64;
    table.add("bytes of a JSON record", format!("{used} used, {resident:.0} resident"));
    Ok(())
}
