//! Tests of the process as a whole: startup, logs, metrics, stored data and the manual.

pub(crate) mod alerts;
mod architectures;
mod command_log;
pub(crate) mod data_directory;
pub(crate) mod demo;
pub(crate) mod driver_choice;
mod host_warnings;
pub(crate) mod logging;
pub(crate) mod manual;
mod many_shards;
pub(crate) mod metrics_page;
pub(crate) mod monitoring;
mod oldest_kernel;
mod problems;
pub(crate) mod released;
pub(crate) mod released_additions;
pub(crate) mod released_catalog;
mod released_moves;
mod released_switching;
mod released_tasks;
pub(crate) mod scaling;
pub(crate) mod startup;
mod thread_failures;
mod tutorials;
pub(crate) mod upgrade;
mod upgrade_preload;
