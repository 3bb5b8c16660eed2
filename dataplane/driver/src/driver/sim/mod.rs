//! A deterministic driver that simulates the network for whole shards in one thread.
//!
//! The holder of the [`Net`] connects clients, delivers bytes, advances the clocks and picks the
//! shard that runs. Kernel nondeterminism (short reads, partial sends, data after a pause) is drawn
//! from the seed and counted.
//!
//! ```text
//! client write -> on the wire -> deliver -> arrived -> Received     (SimDriver::turn)
//! client read <- arrived <- deliver <- on the wire <- send          (possibly partial)
//! ```

#![forbid(unsafe_code)]

mod datagrams;
mod driver;
mod link;
mod net;
mod socket;
#[cfg(test)]
mod tests;

pub use base::rng::Rng;
pub use datagrams::{DatagramFaults, DatagramNet};
pub use driver::SimDriver;
pub use link::{Direction, Read};
pub use net::{Counts, FaultRates, Net};
pub use socket::SimSocket;
