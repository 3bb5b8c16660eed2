//! Runs the examples of `docs/jobs/pipelines.md`. The backup example uses a real Podman.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use support::commands::{apply, must, refused};
use support::http_node::Folder;
use support::light_worker::{LightWorker, worker_token};
use support::{eventually, tools};

use super::cluster::{SOON, command, start, states};
use super::containers::job;
use super::light_workers::{logs, run};
use crate::node::manual::{blocks, page};

const IMAGE: &str = "localhost/busybox";

/// Returns example number `index` of the manual page, with `dir` in place of `/srv`, and without
/// its schedule.
fn example(index: usize, dir: &Folder) -> String {
    let documents = blocks(&page("docs/jobs/pipelines.md"), "yaml").remove(index);
    let lines = documents.lines().filter(|line| !line.starts_with("  schedule:"));
    let documents: String = lines.map(|line| format!("{line}\n")).collect();
    documents.replace("/srv", &dir.0.display().to_string())
}

fn write(dir: &Folder, name: &str, content: &str) {
    fs::create_dir_all(dir.path(name).parent().expect("a parent")).expect("a directory");
    fs::write(dir.path(name), content).expect("a file");
}

/// Sets up a Podman with its own storage and one image. Returns its environment variables.
fn podman(dir: &Folder) -> [(&'static str, String); 2] {
    support::needs_root();
    let root = dir.0.display();
    let engine = format!(
        "[containers]\nnetns = 'none'\ndefault_ulimits = ['nofile=1024:1024', 'nproc=1024:1024']\n\
         [engine]\nruntime = 'runc'\ncgroup_manager = 'cgroupfs'\nevents_logger = 'none'\ntmp_dir = '{root}/tmp'\n"
    );
    write(dir, "engine.conf", &engine);
    let storage =
        format!("[storage]\ndriver = 'vfs'\ngraphroot = '{root}/images'\nrunroot = '{root}/run'\n");
    write(dir, "storage.conf", &storage);
    fs::create_dir_all(dir.path("image/bin")).expect("a directory");
    let busybox = support::tools::installed("/bin/busybox");
    fs::copy(busybox, dir.path("image/bin/busybox")).expect("a copy of busybox");
    for program in ["sh", "cat", "cp", "tar", "sha256sum", "touch"] {
        symlink("busybox", dir.path("image/bin").join(program)).expect("a link");
    }
    let env = [
        ("CONTAINERS_CONF", format!("{root}/engine.conf")),
        ("CONTAINERS_STORAGE_CONF", format!("{root}/storage.conf")),
    ];
    let script = format!("tar -cf - -C {root}/image . | podman import -q - {IMAGE}");
    tools::must(Command::new("sh").args(["-c", &script]).envs(env.clone()), SOON);
    env
}

#[test]
#[ignore = "ci: slow"]
fn the_etl_graph_waits_for_a_worker_and_its_data_and_collects_all_items() {
    let dir = Folder::new();
    let node = start(&dir, "a", &[]);
    let token = worker_token(&node, &[]);
    write(&dir, "inbox/a.csv", "1\n2\n");
    write(&dir, "inbox/b $(false); 'c'.csv", "3\n");
    apply(node.admin, &example(0, &dir).replace("interval: 30s", "interval: 100ms"));
    eventually("the scheduler knows the job", SOON, || node.metric("corelane_jobs") == 4.0);
    refused(node.admin, &["job", "run", "arrived"]);
    must(node.admin, &["job", "run", "--queue", "arrived"]);
    eventually("the run is counted", SOON, || node.metric("corelane_job_waiting") == 1.0);

    let _worker = LightWorker::start(&token, &[]);
    eventually("a check fails", SOON, || {
        must(node.admin, &["job", "runs"]).contains("the next check comes")
    });
    write(&dir, "inbox/READY", "");
    eventually("the graph ends", SOON, || states(&node, "total") == ["Succeeded"]);
    assert_eq!(logs(&node, "total"), "3 rows in 2 files\n");
}

#[test]
#[ignore = "ci: needs root"]
fn the_backup_passes_files_between_containers() {
    let dir = Folder::new();
    let node = start(&dir, "a", &[]);
    write(&dir, "shop/orders", "many orders");
    write(&dir, "backups/older", "");
    let path = |name| dir.path(name).display().to_string();
    let env = podman(&dir);
    let env = env.each_ref().map(|(name, value)| (*name, value.as_str()));
    let flags = ["--volume", &path("shop"), "--volume", &path("backups")];
    let _worker = LightWorker::spawn(&worker_token(&node, &[]), &flags, &env).ready();
    let show = command("show", "dependsOn: [store]", "ls $CORELANE_WORKSPACE/*");
    let backup = example(2, &dir).replace("docker.io/library/busybox", IMAGE) + &show;
    apply(node.admin, &backup);
    run(&node, "backup");
    eventually("the graph ends", SOON, || {
        states(&node, "show").iter().any(|it| it.ends_with("ed"))
    });
    assert_eq!(
        states(&node, "show"),
        ["Succeeded"],
        "{}{}",
        logs(&node, "backup"),
        logs(&node, "store")
    );
    assert!(
        fs::read_to_string(path("backups/shop.tar")).expect("the backup").contains("many orders")
    );
    let archive = logs(&node, "show");
    assert!(archive.ends_with("/shop.tar\n"), "{archive}");
    eventually("the workspace is deleted", SOON, || !Path::new(archive.trim()).exists());

    apply(
        node.admin,
        &backup.replace(
            &format!("hostPath: {}", path("shop")),
            &format!("hostPath: {}", path("image")),
        ),
    );
    eventually("another path is refused", SOON, || {
        run(&node, "backup");
        must(node.admin, &["job", "runs", "backup"])
            .contains("no suitable worker allows the volumes")
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_volume_that_is_replaced_before_its_mount_starts_no_command() {
    let dir = Folder::new();
    let node = start(&dir, "a", &[]);
    write(&dir, "allowed/shop/orders", "many orders\n");
    write(&dir, "private/orders", "private\n");
    let root = dir.0.display();
    // In the second run, the path is a link only while Podman mounts it.
    let engine = format!(
        "#!/bin/sh\ncd {root}\n[ $1 = init ] && [ -e swap ] || exec podman \"$@\"\n\
         mv allowed/shop allowed/real && ln -s {root}/private allowed/shop && podman \"$@\" &&\n\
         rm allowed/shop && mv allowed/real allowed/shop\n"
    );
    write(&dir, "podman", &engine);
    fs::set_permissions(dir.path("podman"), fs::Permissions::from_mode(0o755)).expect("a file");
    let [config, storage] = podman(&dir);
    let env = [config, storage, ("CORELANE_CONTAINER_ENGINE", format!("{root}/podman"))];
    let env = env.each_ref().map(|(name, value)| (*name, value.as_str()));
    let flags = ["--volume", &format!("{root}/allowed")];
    let _worker = LightWorker::spawn(&worker_token(&node, &[]), &flags, &env).ready();
    let volumes = format!("volumes: [{{hostPath: {root}/allowed/shop, mountPath: /data}}]");
    apply(
        node.admin,
        &job("read", &format!("image: {IMAGE}, argv: [cat, /data/orders], {volumes}")),
    );
    for (state, output) in [("Succeeded", "many orders\n"), ("Failed", "")] {
        run(&node, "read");
        eventually("the run ends", SOON, || {
            states(&node, "read").iter().all(|it| it.ends_with("ed"))
        });
        let runs = must(node.admin, &["job", "runs", "read"]);
        assert!(runs.lines().nth(1).is_some_and(|newest| newest.contains(state)), "{runs}");
        assert_eq!(runs.contains("was replaced"), state == "Failed", "{runs}");
        assert_eq!(logs(&node, "read"), output);
        write(&dir, "swap", "");
    }
}
