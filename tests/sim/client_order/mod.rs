//! Checks that the ends of connections, blocked clients, tracking and time have their place in the
//! order of commands, with each placement. The seed selects the shards and the schedule.

mod budget;
mod departures;
mod pipelines;
mod random;
mod scene;
mod statistics;
mod waiters;
