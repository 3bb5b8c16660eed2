//! Tasks: work that an application hands over, to be done once.
//!
//! ```text
//!            start                 success or cancellation
//! waiting <---------> run ------------------------------------> its ID and outcome remain
//!    ^     retry       | failure                                  ^
//!    |                 v                                          |
//!    +--- repeat --- failed --------- deletion or seven days -----+
//! ```
//! A task is a run only shortly before and during an attempt. Otherwise it is a row of `table`.

pub(crate) mod backup;
mod commit_room;
mod ids;
pub(crate) mod memory;
mod outcomes;
mod request;
mod rows;
mod table;
mod task;
mod waiting;

pub(crate) use self::commit_room::CommitRoom;
pub(crate) use self::ids::ID_RETENTION;
pub(crate) use self::request::{Admission, Usage, bounded_tasks};
pub use self::request::{
    InvalidTask, MAX_ID_BYTES, MAX_TASK_REQUEST_BYTES, MAX_TASKS_PER_REQUEST, NewTask, TaskError,
    check_tasks,
};
pub use self::rows::Rows;
pub(crate) use self::table::{JobTasks, MAX_RUNS_PER_CHANGE, REPEATED, TaskDetails, WaitingTimes};
pub use self::table::{TaskChange, Tasks};
pub use self::task::TaskInput;
