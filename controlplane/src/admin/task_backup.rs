//! The routes that export and restore tasks, for `cluster backup --all` and `restore --all`.

use super::routes::Routes;

/// Path of the route that takes a [`jobs::TaskCursor`].
pub const EXPORT_TASKS: &str = "/api/v1/cluster/backup/tasks";
/// Path of the route that takes a [`jobs::TaskRestoreStep`].
pub const RESTORE_TASKS: &str = "/api/v1/cluster/restore/tasks";

pub(super) fn add_routes(routes: Routes) -> Routes {
    routes
        .transfer(EXPORT_TASKS, "Export a page of the tasks.", |it, by, cursor| {
            it.export_tasks(by, cursor)
        })
        .transfer(RESTORE_TASKS, "Restore the tasks of a backup.", |it, by, step| {
            it.restore_tasks(by, step)
        })
}
