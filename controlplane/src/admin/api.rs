//! The routes below `/api/v1`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::get;
use documents::resources::{find_kind, unknown_kind};

use super::job_warnings;
use super::request_body::MAX_CONTROL_BYTES;
use super::routes::{QueryPairs, Refused, Routes, json_text, rejection, response};
use crate::admin::Role;
use crate::api::{
    ApplyRequest, AuditLog, Changes, DeleteRequest, DocumentList, History, MembersRequest, Process,
    RollbackRequest, Status,
};
use crate::response::ResponseBuffer;
use crate::service::ControlPlane;

/// Long-poll timeout of `/api/v1/changes`.
const WATCH: Duration = Duration::from_secs(30);
const CHANGES: &str = "/api/v1/changes";

/// Builds the router of the `/api/v1` routes.
pub(crate) fn router(control: Arc<ControlPlane>) -> Router {
    let mut routes = add_token_routes(add_cluster_routes(add_configuration_routes(Routes::new())));
    routes = add_verify_route(routes);
    let after = [("after", "The last revision that is known; 0 for none.", false)];
    let summary =
        "Changes since a revision, each once and in order; waits for one for half a minute.";
    routes.describe::<(), Changes>(CHANGES, "get", summary, &after, Role::Read);
    super::jobs::describe(&mut routes);
    super::limits::describe(&mut routes);
    super::explain::describe(&mut routes);
    super::purge::describe(&mut routes);
    super::inspect::describe(&mut routes);
    let routes = super::quotas::add_routes(super::browse::add_routes(routes));
    let routes = super::task_backup::add_routes(routes);
    let routes = routes.finish("/api/v1/openapi.json").route(CHANGES, get(changes));
    let routes = routes.route(super::purge::PURGE, axum::routing::post(super::purge::purge));
    let routes = routes.merge(super::inspect::router());
    routes.layer(DefaultBodyLimit::max(MAX_CONTROL_BYTES)).with_state(control)
}

/// Adds the routes that show the node's status, and that read and change the configuration.
fn add_configuration_routes(routes: Routes) -> Routes {
    let parts = [
        ("kind", "Of this kind, as in HTTPRoute.", false),
        ("namespace", "Of this namespace.", false),
        ("name", "Of this name.", false),
    ];
    let problems = [("problems", "With `true`, also list the problems of all nodes.", false)];
    let revisions = "The last revisions, the newest first.";
    let entries = "Who has changed what, the newest first.";
    let without_secrets = "Documents, without their secrets.";

    routes
        .read_encoded::<Status>(
            "/api/v1/status",
            "Which configuration nodes serve.",
            &problems,
            status,
        )
        .read("/api/v1/process", "The process of this node.", &[], |_, _| {
            Ok(Process { pid: std::process::id() })
        })
        .read_encoded::<History>("/api/v1/history", revisions, &[], |it, _| Ok(it.history()?))
        .read_encoded::<AuditLog>("/api/v1/audit", entries, &[], |it, _| Ok(it.audit()?))
        .read_encoded::<DocumentList>("/api/v1/documents", without_secrets, &parts, documents)
        .change(
            "/api/v1/apply",
            "Add documents, or change them.",
            |request: &ApplyRequest| request.dry_run,
            |control, by, request| {
                let mut written = control.apply(by, request)?;
                if !request.dry_run {
                    job_warnings::add(control, &mut written);
                }
                Ok(job_warnings::with_lost_tasks(control, written))
            },
        )
        .change(
            "/api/v1/delete",
            "Delete a document.",
            |request: &DeleteRequest| request.dry_run,
            |it, by, request| Ok(job_warnings::with_lost_tasks(it, it.delete(by, request)?)),
        )
        .change(
            "/api/v1/rollback",
            "Go back to a revision.",
            |request: &RollbackRequest| request.dry_run,
            |it, by, request| Ok(job_warnings::with_lost_tasks(it, it.rollback(by, request)?)),
        )
}

/// Adds the routes for certificates, tokens, instances, backups and membership.
fn add_cluster_routes(routes: Routes) -> Routes {
    routes
        .read(
            "/api/v1/certificates/authorities",
            "The CA certificates of the cluster.",
            &[],
            |control, _| Ok(control.authorities()),
        )
        .write(
            "/api/v1/certificates",
            "Issue a certificate for a program.",
            Role::Admin,
            |it, by, request| it.issue(by, request),
        )
        .write(
            "/api/v1/cluster/workload-ca",
            "Change the CA of sidecars and programs.",
            Role::Admin,
            |it, by, request| it.set_workload_ca(by, request),
        )
        .write("/api/v1/cluster/token", "Invite a node.", Role::Admin, |it, by, (): &()| {
            it.invite(by)
        })
        .write(
            "/api/v1/cluster/role-token",
            "Invite sidecars or workers.",
            Role::Admin,
            |it, by, request| it.invite_light_member(by, request),
        )
        .write(
            "/api/v1/cluster/revoke",
            "End the role tokens of a name.",
            Role::Admin,
            |it, by, request| it.revoke(by, request),
        )
        .write(
            "/api/v1/cluster/switchover",
            "Make this standby the source of the cache.",
            Role::Admin,
            |it, by, request| it.switch_over(by, request),
        )
        // A route of its own, since an older node would ignore `dryRun` and switch over.
        .write(
            "/api/v1/cluster/switchover/preview",
            "What a switchover would do.",
            Role::Admin,
            |it, _, request| it.preview_switchover(request),
        )
        .write(
            "/api/v1/cluster/export",
            "Describe this cluster to others.",
            Role::Admin,
            |it, by, request| it.export(by, request),
        )
        .read("/api/v1/instances", "The instances of services.", &[], |control, _| {
            Ok(control.instances())
        })
        .export("/api/v1/cluster/backup", "All of the control state.", |it, by, (): &()| {
            it.backup(by)
        })
        .transfer("/api/v1/cluster/restore", "Begin with a backup.", |it, by, request| {
            it.restore(by, request)
        })
        // A route of its own, since an older node would ignore `dryRun` and restore the backup.
        .write(
            "/api/v1/cluster/restore/preview",
            "What a restore would change.",
            Role::Admin,
            |it, by, request| it.preview_restore(by, request),
        )
        .write(
            "/api/v1/cluster/restore/pages",
            "Upload, preview or restore a backup that exceeds one request.",
            Role::Admin,
            |it, by, request| it.restore_in_pages(by, request),
        )
        .write(
            "/api/v1/cluster/members",
            "Change who belongs to the cluster, and how.",
            Role::Admin,
            |control, by, request: &MembersRequest| control.manage(by, request),
        )
}

fn add_verify_route(routes: Routes) -> Routes {
    routes.write(
        "/api/v1/cluster/verify",
        "Compare the copies of a range of the cache's slots.",
        Role::Admin,
        |it, _, request| it.verify(request),
    )
}

/// Adds the routes for single tokens with a role.
fn add_token_routes(routes: Routes) -> Routes {
    routes
        .read("/api/v1/cluster/tokens", "The role tokens, without secrets.", &[], |control, _| {
            Ok(control.tokens())
        })
        .write(
            "/api/v1/cluster/tokens/revoke",
            "End one role token.",
            Role::Admin,
            |it, by, request| it.revoke_token(by, request),
        )
}

/// Never asks for room: the status names the holder of a full node's memory, and precedes each deletion.
fn status(control: &Arc<ControlPlane>, query: &QueryPairs) -> Result<Vec<u8>, Refused> {
    let has_problems = query.get("problems").is_some_and(|value| value != "false");
    let status = if has_problems { control.status_with_problems() } else { control.status() };

    Ok(json_text(&status).into())
}

fn documents(control: &Arc<ControlPlane>, query: &QueryPairs) -> Result<Vec<u8>, Refused> {
    let kind = query.get("kind").map(|word| {
        find_kind(word).ok_or_else(|| rejection(StatusCode::NOT_FOUND, unknown_kind(word)))
    });
    let kind = kind.transpose()?;
    let is = |field: &str, value: &str| query.get(field).is_none_or(|wanted| wanted == value);
    let listing = control.documents(|key| {
        kind.is_none_or(|kind| key.kind == kind)
            && is("namespace", &key.namespace)
            && is("name", &key.name)
    })?;

    let mut buffer = ResponseBuffer::default();
    buffer.begin_list(&listing.empty)?;
    for item in listing.items {
        buffer.element(&item?)?;
    }
    buffer.end_list(&[])?;

    Ok(buffer.finish_line())
}

async fn changes(
    State(control): State<Arc<ControlPlane>>,
    Query(query): Query<QueryPairs>,
) -> Response {
    let after = query.get("after").map_or(Ok(0), |text| text.parse::<u64>());
    if let Ok(after) = after {
        let mut known = control.watch_known();
        // A node that was restarted or cut off may be behind what its client has seen elsewhere.
        let newer = async { known.wait_for(|state| state.revision() > after).await.map(drop) };
        // A timeout yields an empty list of changes.
        let _ = tokio::time::timeout(WATCH, newer).await;
    }
    response(move || {
        let wrong = |_| rejection(StatusCode::BAD_REQUEST, "after: expected a revision".into());
        let after = after.map_err(wrong)?;
        let gone = || {
            let reason =
                format!("what came after revision {after} is not known: read all documents again");
            rejection(StatusCode::GONE, reason)
        };

        control.changes(after)?.ok_or_else(gone)
    })
    .await
}
