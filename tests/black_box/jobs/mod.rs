//! Tests of the job scheduler.

mod clock_steps;
pub(crate) mod cluster;
mod containers;
mod drain_timeout;
pub(crate) mod full_disk;
mod generated_clients;
mod large_backup;
mod light_workers;
mod many_jobs;
mod neighbours;
mod notifications;
mod parameters;
mod pipelines;
pub(crate) mod recovery;
mod run_backup;
mod schedules;
pub(crate) mod single_node;
mod task_backup;
mod task_routes;
mod tasks;
mod webhooks;
