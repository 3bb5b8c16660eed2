//! Client-visible behaviour that is independent of the number of shards. `./test ci` runs these tests
//! with one, two and three shards (`CORELANE_SHARDS`).

mod addresses;
mod bad_input;
mod clients;
mod conversations;
mod differential;
mod fairness;
mod group_readers;
mod interleavings;
mod messages;
mod metrics;
mod more_shapes;
mod observers;
mod pipelining;
mod proxy_abuse;
mod proxy_clients;
mod proxy_servers;
mod scripts;
mod shutdown;
mod tap;
mod zero_copy;
