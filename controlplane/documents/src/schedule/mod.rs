//! Job definitions and their due times: job specs, cron expressions, time zones and graphs.
//!
//! Plain values and computation. `resources` reads documents into these types, and `jobs` runs them.

pub(crate) mod alerts;
pub mod awaited;
pub(crate) mod cron;
pub(crate) mod cron_fields;
pub(crate) mod cron_parser;
pub(crate) mod dag;
pub mod expression;
pub mod launch;
pub mod pipeline;
pub(crate) mod queue;
pub(crate) mod recurrence;
pub(crate) mod secret_ref;
pub mod spec;
pub mod spread;
pub(crate) mod task_headers;
pub(crate) mod text;
pub(crate) mod trigger_rule;
pub(crate) mod variables;
pub(crate) mod warnings;
pub(crate) mod zone;

pub use alerts::{Alerts, JobEvent, MessageFormat, Webhook, WebhookOptions, WebhookUrl};
pub use cron::Cron;
pub use dag::{Dag, DagError, DagRun, Node, NodeId, Step};
pub use expression::{Expression, Job, instant};
pub use launch::{ConcurrencyPolicy, Decision, Dropped, LaunchPolicy, Launches, MissedRuns};
pub use pipeline::{ItemSource, Pipeline, Volume, VolumeSource, WaitFor};
pub use queue::{QueuePolicy, unsuitable_setting};
pub use recurrence::{Interval, Schedule};
pub use secret_ref::{EnvSource, SecretKeyRef, SecretValue};
pub use spec::{
    Action, ActiveLimits, CommandSpec, Delivery, HistoryLimits, HttpSpec, JobName, JobSpec, Limits,
    Placement, Retries, Strategy, Target, Url,
};
pub use spread::jitter;
pub use task_headers::{InvalidTaskHeader, check_task_header, is_own_header};
pub use text::ExpressionError;
pub use trigger_rule::{Outcome, TriggerRule, Upstream, Verdict};
pub use variables::{InvalidVariable, Variables, check_header_value, check_variable};
pub use warnings::clock_warnings;
pub use zone::{zone, zone_names};
