//! The routes that export and restore tasks and runs, for `cluster backup --all` and `restore --all`.

use super::routes::Routes;

/// Path of the route that takes a [`jobs::TaskCursor`].
pub const EXPORT_TASKS: &str = "/api/v1/cluster/backup/tasks";
/// Path of the route that takes a [`jobs::TaskRestoreStep`].
pub const RESTORE_TASKS: &str = "/api/v1/cluster/restore/tasks";
/// Path of the route that takes the name of the job after which a page begins.
pub const EXPORT_RUNS: &str = "/api/v1/cluster/backup/runs";
/// Path of the route that takes a [`jobs::RunRestoreStep`].
pub const RESTORE_RUNS: &str = "/api/v1/cluster/restore/runs";

pub(super) fn add_routes(routes: Routes) -> Routes {
    routes
        .export(EXPORT_TASKS, "Export a page of the tasks.", |it, by, cursor| {
            it.export_tasks(by, cursor)
        })
        .transfer(RESTORE_TASKS, "Restore the tasks of a backup.", |it, by, step| {
            it.restore_tasks(by, step)
        })
        .export(
            EXPORT_RUNS,
            "Export the schedules of the jobs after one.",
            |it, _, job: &String| it.export_runs(job),
        )
        .transfer(RESTORE_RUNS, "Restore the schedules and runs of a backup.", |it, _, step| {
            it.restore_runs(step)
        })
}
