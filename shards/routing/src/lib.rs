//! Routing decisions of the proxy: the compiled configuration, route matching, load balancing and
//! circuit breakers.
//!
//! No I/O, clock or randomness: the time and random numbers are arguments.

pub mod adaptive;
pub mod balance;
pub mod breaker;
pub mod config;
pub mod identity;
pub mod retry_budget;
pub mod route;
