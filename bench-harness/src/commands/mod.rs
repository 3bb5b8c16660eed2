//! The subcommands of `corelane-bench`.

pub(crate) mod accuracy;
pub(crate) mod compare;
pub(crate) mod counts;
pub(crate) mod curve;
pub(crate) mod floor;
pub(crate) mod large;
pub(crate) mod man;
pub(crate) mod peers;
mod precision;
mod prediction;
pub(crate) mod profile;
pub(crate) mod report;
pub(crate) mod run;
pub(crate) mod scaling;
pub(crate) mod wrk;
