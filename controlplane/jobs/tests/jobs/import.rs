//! `corelane job import` turns crontabs and CronJobs into valid jobs with the same meaning.

use documents::load_text;
use documents::schedule::{Action, JobSpec, VolumeSource};
use jobs::{ImportOptions, ImportSource, Imported, import, import_all};
use std::sync::Arc;

/// Loads the imported YAML as a node would, and returns its jobs.
#[track_caller]
fn read(imported: &Imported) -> Vec<Arc<JobSpec>> {
    let text = imported.yaml();
    let loaded = load_text("imported", &text, 1);
    loaded.unwrap_or_else(|faults| panic!("{faults:?}\n{text}")).jobs.iter().collect()
}

fn argv(job: &JobSpec) -> Vec<&str> {
    match &job.action {
        Action::Command(command) => command.argv.iter().map(String::as_str).collect(),
        Action::Http(_) => panic!("a command"),
    }
}

/// The name of an imported job without its `-CHECKSUM` suffix, which leaves the name of its
/// program.
fn program(job: &JobSpec) -> &str {
    job.name.rsplit_once('-').expect("a checksum").0
}

#[test]
fn different_commands_get_different_stable_names() {
    let name = |line: &str| read(&import(line, &ImportOptions::default()))[0].name.clone();
    assert_ne!(name("@daily php /srv/shop/cron.php"), name("@daily php /srv/blog/cron.php"));
    assert_ne!(name("@daily root /bin/tidy"), name("@daily nobody /bin/tidy"));
    assert_eq!(name("@daily /bin/tidy -a"), name("0 1 * * * /bin/tidy -a"));
}

#[test]
fn background_commands_run_to_their_end() {
    for (command, script) in [
        ("dump > $(date +\\%F).sql &", "dump > $(date +%F).sql"),
        ("a & b &", "trap wait EXIT; a & b"),
        ("a & # nightly", "trap wait EXIT; a & # nightly"),
        ("a &> log", "trap wait EXIT; a &> log"),
        ("get 'a?b&c' \\& 2>&1 && d", "get 'a?b&c' \\& 2>&1 && d"),
        ("cat &%a&", "{ cat; } <<'END-OF-INPUT'\na&\nEND-OF-INPUT\n"),
    ] {
        let imported = import(&format!("@daily {command}"), &ImportOptions::default());
        assert_eq!(argv(&read(&imported)[0])[2], script);
    }
}

#[test]
fn extra_fields_are_refused_and_possible_users_are_noted() {
    let import = |line: &str| import(line, &ImportOptions::default());
    for line in ["*/2 * * * * * * poll", "0 0 1 * * 2030 poll", "0 0 1 * * MON-FRI poll"] {
        assert!(import(line).errors[0].contains("five fields"), "{line}");
    }
    for (command, is_noted) in [
        ("ubuntu /usr/bin/report", true),
        ("deploy cd /srv && make", true),
        ("php /srv/a.php", false),
        ("7z a /b", false),
    ] {
        let imported = import(&format!("* * * * * {command}"));
        assert_eq!(
            (imported.jobs.len(), imported.notes[0].contains("--users")),
            (1, is_noted),
            "{command}"
        );
    }
}

#[test]
fn cron_jobs_keep_their_days_and_variables() {
    for (schedule, expected) in [
        ("0 3 */2 * 1", "0 3 1-31/2 * 1"),
        ("0 3 1 * */2", "0 3 1 * 0-6/2"),
        ("0 3 */2 * *", "0 3 */2 * *"),
        ("0 3 1,* * 1", "0 3 * * 1"),
    ] {
        let text = format!(
            "{{kind: CronJob, metadata: {{name: a}}, spec: {{schedule: '{schedule}', jobTemplate: {{spec: {{template: {{spec: \
             {{containers: [{{command: [a], env: [{{name: A, value: db}}, {{name: B, value: '$(A) $$(A) $(C)'}}, \
             {{name: C, value: c}}]}}]}}}}}}}}}}}}"
        );
        let spec = &import(&text, &ImportOptions::default()).jobs[0]["spec"];
        assert_eq!(spec["schedule"], expected);
        assert_eq!(spec["command"]["env"]["B"], "db $(A) $(C)");
    }
}

#[test]
fn a_crontab_becomes_jobs() {
    let text = "\
# m h dom mon dow command
MAILTO=ops@example.com
A = \"b c\"
*/5 * * * *  /usr/bin/backup.sh --all\\%
CRON_TZ=Europe/Berlin
@daily backup 1 > /dev/null
0 9 * * MON cat%first%second
@reboot start
0 25 * * * late
";
    let imported = import(text, &ImportOptions::default());
    let jobs = read(&imported);
    let names: Vec<_> = jobs.iter().map(|job| program(job)).collect();
    assert_eq!(names, ["backup", "backup", "cat"]);
    assert_eq!(argv(&jobs[0]), ["/bin/sh", "-c", "/usr/bin/backup.sh --all%"]);
    assert_eq!(jobs[0].schedule.as_deref(), Some("*/5 * * * *"));
    assert_eq!(jobs[1].zone.iana_name(), Some("Europe/Berlin"));
    assert_eq!(argv(&jobs[2])[2], "{ cat; } <<'END-OF-INPUT'\nfirst\nsecond\nEND-OF-INPUT\n");
    assert!(
        matches!(&jobs[0].action, Action::Command(it) if it.env == [("A".into(), "b c".into())])
    );
    let [_, place, twice] = &imported.notes[..] else { panic!("{:?}", imported.notes) };
    assert!(place.contains("run as the user of the node") && twice.contains("runs twice"));
    assert!(
        imported.errors[0].starts_with("line 8: ") && imported.errors[1].starts_with("line 9: ")
    );

    let options = ImportOptions { has_users: true, time_zone: Some("Asia/Tokyo".into()) };
    let jobs = read(&import("17 * * * * backup cd / && run-parts /etc/cron.hourly\n", &options));
    assert_eq!(argv(&jobs[0])[2], "cd / && run-parts /etc/cron.hourly");
    assert_eq!(program(&jobs[0]), "run-parts", "it is about that");
    assert_eq!(jobs[0].zone.iana_name(), Some("Asia/Tokyo"));
    assert!(matches!(&jobs[0].action, Action::Command(it) if it.user.as_deref() == Some("backup")));

    let text = "HOME=/srv\nRANDOM_DELAY = 45\n-*/10 * * * * sa1 1 1\n5 4 * * * root\tX=1 tidy\n";
    let imported = import(text, &ImportOptions::default());
    let jobs = read(&imported);
    assert_eq!((argv(&jobs[0])[2], jobs[0].schedule.as_deref()), ("sa1 1 1", Some("*/10 * * * *")));
    let directory = |job: &JobSpec| match &job.action {
        Action::Command(command) => command.directory.clone(),
        Action::Http(_) => None,
    };
    assert_eq!(directory(&jobs[0]).as_deref(), Some("/srv"));
    assert!(imported.notes[0].contains("--users"), "{:?}", imported.notes);
    assert_eq!(imported.jobs[0]["spec"]["jitter"], "45m");
}

/// Imports files with CRLF line ends, tabs, and the user column of /etc/cron.d.
#[test]
fn crlf_files_and_user_columns_are_imported() {
    let text = "\u{feff}PATH=/bin\r\n# sa\r\n5-55/10 *\t* * * root command -v sa1 > /dev/null && sa1 1 1\r\n\
        @daily www-data\t[ -x /bin/x ] && /bin/x\r\n";
    let options = ImportOptions { has_users: false, time_zone: Some("Etc/UTC".into()) };
    let imported = import(text.trim_start_matches('\u{feff}'), &options);
    let jobs = read(&imported);
    let user = |job: &JobSpec| match &job.action {
        Action::Command(command) => command.user.clone(),
        Action::Http(_) => None,
    };
    assert_eq!((program(&jobs[0]), user(&jobs[0]).as_deref()), ("sa1", Some("root")));
    assert_eq!(
        (argv(&jobs[1])[2], user(&jobs[1]).as_deref()),
        ("[ -x /bin/x ] && /bin/x", Some("www-data"))
    );
    assert!(imported.jobs[0]["spec"]["timeZone"].is_null(), "it is the default");

    let text = "@hourly /bin/poll > /dev/null 2>&1 &\n@daily cat # a b%c\n@daily a && b &&\n";
    let imported = import(text, &ImportOptions::default());
    let jobs = read(&imported);
    assert_eq!(argv(&jobs[0])[2], "/bin/poll > /dev/null 2>&1");
    assert!(imported.notes[0].starts_with("line 1: without the &"), "{:?}", imported.notes);
    assert_eq!(argv(&jobs[1])[2], "{ cat # a b\n} <<'END-OF-INPUT'\nc\nEND-OF-INPUT\n");
    assert_eq!(argv(&jobs[2])[2], "a && b &&");
}

#[test]
fn a_cron_job_becomes_a_job() {
    let text = "\
apiVersion: batch/v1
kind: CronJob
metadata: {name: report, namespace: ops}
spec:
  schedule: '0 6 * * *'
  timeZone: Europe/Berlin
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 3700
      template:
        spec:
          restartPolicy: Never
          containers:
          - name: report
            image: report:1
            command: [report]
            args: ['--all', '$(A)$$(A) $(S) $5']
            env: [{name: A, value: b}, {name: S, valueFrom: {secretKeyRef: {name: s, key: k}}}]
";
    let imported = import(text, &ImportOptions::default());
    assert!(imported.errors.is_empty(), "{:?}", imported.errors);
    let [_, _, limit, _] = &imported.notes[..] else { panic!("{:?}", imported.notes) };
    assert!(limit.starts_with("report: its activeDeadlineSeconds becomes"), "{limit}");
    let jobs = read(&imported);
    let job = &jobs[0];
    assert_eq!((&*job.name, argv(job)), ("ops/report", vec!["report", "--all", "b$(A) $(S) $5"]));
    assert_eq!((job.retries.limit, job.timeout.map(|it| it.as_secs())), (6, Some(3_700)));
}

/// Kubernetes applies a Job's deadline to all attempts together, and a pod's deadline to each
/// attempt.
#[test]
fn a_time_limit_of_all_attempts_is_noted() {
    for (job, pod, seconds, is_noted) in [
        ("activeDeadlineSeconds: 60", "restartPolicy: Never", Some(60), true),
        ("activeDeadlineSeconds: 60, backoffLimit: 0", "restartPolicy: Never", Some(60), false),
        ("", "restartPolicy: Never, activeDeadlineSeconds: 90", Some(90), false),
        ("", "restartPolicy: OnFailure, activeDeadlineSeconds: 90", Some(90), true),
        ("", "restartPolicy: Never", None, false),
    ] {
        let text = format!(
            "apiVersion: batch/v1\nkind: CronJob\nmetadata: {{name: a}}\nspec: {{schedule: '@daily', \
             jobTemplate: {{spec: {{{job}{} template: {{spec: {{{pod}, containers: [{{command: [a]}}]}}}}}}}}}}\n",
            if job.is_empty() { "" } else { "," }
        );
        let imported = import(&text, &ImportOptions::default());
        assert_eq!(read(&imported)[0].timeout.map(|it| it.as_secs()), seconds, "{job} {pod}");
        let noted = imported.notes.iter().any(|note| note.contains("activeDeadlineSeconds"));
        assert_eq!(noted, is_noted, "{job} {pod}: {:?}", imported.notes);
    }
}

/// Job names skip wrappers such as `flock` and `nice`, which many crontabs use for every command.
#[test]
fn jobs_are_named_after_the_wrapped_program() {
    for (command, name) in [
        ("flock -n /run/a.lock /opt/backup.sh >> /var/log/a 2>&1", "backup"),
        ("/usr/bin/flock -w 5 /run/a.lock -c 'sync-all --now'", "sync-all"),
        ("A=b ionice -c3 nice -n 10 timeout 5m /opt/report --all", "report"),
        ("cd /srv && chronic ./manage.py x", "manage"),
        ("php /srv/shop/invoices.php", "invoices"),
        ("if [ -x /bin/scrub ]; then /bin/scrub; fi", "scrub"),
        ("flock -n 9", "flock"),
        ("timeout 5", "timeout"),
    ] {
        let imported = import(&format!("@daily {command}\n"), &ImportOptions::default());
        assert_eq!(program(&read(&imported)[0]), name, "{command}");
    }
}

#[test]
fn several_files_are_one_set_of_jobs() {
    let source = |name: &str, text: &str| {
        let options = ImportOptions::default();
        ImportSource { name: name.into(), text: text.into(), options }
    };
    let crontab = "@daily backup\n@reboot start\n";
    let sources = [source("a", crontab), source("b.yaml", CRON_JOB), source("c", crontab)];
    let imported = import_all(&sources);
    let jobs = read(&imported);
    let names: Vec<_> = jobs.iter().map(|job| &*job.name).collect();
    assert_eq!(names, ["backup", "a", "backup-2"]);
    let [first, second] = &imported.errors[..] else { panic!("{:?}", imported.errors) };
    assert!(first.starts_with("a: line 2: @reboot") && second.starts_with("c: line 2: @reboot"));
    let [left_out, _, place, twice] = &imported.notes[..] else { panic!("{:?}", imported.notes) };
    assert_eq!(left_out, "b.yaml: a: left out: completions");
    assert!(place.contains("run as the user of the node") && twice.contains("runs twice"));
}

const CRON_JOB: &str = "\
apiVersion: batch/v1
kind: CronJob
metadata: {name: a}
spec: {schedule: '@daily', jobTemplate: {spec: {completions: 3, parallelism: 1, template: {spec: {
  initContainers: [], containers: [{command: [a], envFrom: [{secretRef: {name: s}}]}]}}}}}
";

#[test]
fn omitted_cron_job_fields_are_noted() {
    let imported = import(CRON_JOB, &ImportOptions::default());
    assert_eq!(imported.notes[0], "a: left out: completions");
}

#[test]
fn settings_of_a_container_that_change_their_meaning_are_noted() {
    for (field, expected) in [
        ("imagePullPolicy: Always", "left out: imagePullPolicy"),
        ("securityContext: {runAsGroup: 7}", "left out: runAsGroup"),
        (
            "env: [{name: P, valueFrom: {secretKeyRef: {name: db, key: p, optional: true}}}]",
            "Secret db is not optional",
        ),
    ] {
        let text = CRON_JOB.replace("command: [a]", &format!("image: a, {field}"));
        let notes = import(&text, &ImportOptions::default()).notes;
        assert!(notes.iter().any(|note| note.contains(expected)), "{notes:?}");
    }
}

#[test]
fn a_cron_job_keeps_its_image_and_secrets() {
    let container = "image: 'report:1', args: [--all], \
        env: [{name: P, valueFrom: {secretKeyRef: {name: db, key: password}}}]";
    let imported = import(&CRON_JOB.replace("command: [a]", container), &ImportOptions::default());
    let expected = serde_json::json!({
        "image": "report:1",
        "args": ["--all"],
        "envFrom": [
            {"secretRef": {"name": "s"}},
            {"name": "P", "secretKeyRef": {"name": "db", "key": "password"}},
        ],
    });
    assert_eq!(imported.jobs[0]["spec"]["command"], expected);
    assert_eq!(read(&imported).len(), 1);
}

#[test]
fn a_time_zone_within_the_schedule() {
    let text = CRON_JOB.replace("'@daily'", "'TZ=Europe/Berlin 0 6 * * *'");
    let jobs = read(&import(&text, &ImportOptions::default()));
    assert_eq!(jobs[0].zone.iana_name(), Some("Europe/Berlin"));
    assert_eq!(jobs[0].schedule.as_deref(), Some("0 6 * * *"));
}

#[test]
fn a_broken_manifest_is_not_read_as_a_crontab() {
    for text in ["apiVersion: [batch/v1\nkind: CronJob\n", r#"{"spec": {,}, "kind": "CronJob"}"#] {
        let errors = import(text, &ImportOptions::default()).errors;
        assert!(errors.len() == 1 && !errors[0].contains("five fields"), "{errors:?}");
    }
}

/// Documents of other kinds are skipped with a note, and invalid YAML is an error.
#[test]
fn a_file_with_other_documents() {
    let text = format!(
        "apiVersion: v1\nkind: Secret\nmetadata: {{name: s}}\n---\n---\n{CRON_JOB}---\nkind: CronJob\nspec: {{a: b\n"
    );
    let imported = import(&text, &ImportOptions::default());
    assert_eq!(read(&imported).len(), 1);
    assert_eq!(imported.notes[0], "Secret s: left out; only CronJobs are read");
    let [error] = &imported.errors[..] else { panic!("{:?}", imported.errors) };
    assert!(error.starts_with("line 1") && !error.contains("five fields"), "{error}");

    for text in ["apiVersion: v1\nkind: List\nitems: []\n", "# m h dom mon dow command\n", ""] {
        let imported = import(text, &ImportOptions::default());
        assert_eq!(imported.notes, ["there are no jobs in it"], "{text}");
        assert!(imported.errors.is_empty(), "{:?}", imported.errors);
    }
}

#[test]
fn a_cron_job_keeps_its_limits_and_labels() {
    let imported = |limits: &str| {
        let text = format!(
            "apiVersion: batch/v1\nkind: CronJob\nmetadata: {{name: a}}\nspec:\n  schedule: '@daily'\n  \
             jobTemplate: {{spec: {{template: {{spec: {{nodeSelector: {{disk: ssd}}, containers: [{{command: [a], \
             resources: {{limits: {limits}}}}}]}}}}}}}}\n"
        );
        import(&text, &ImportOptions::default())
    };
    for (limits, cpu, memory, notes) in [
        ("{cpu: 500m, memory: 128Mi}", Some(500), Some(128 << 20), 3),
        ("{cpu: 1.5, memory: 64M}", Some(1_500), Some(64_000_000), 3),
        ("{cpu: '2', memory: 1048576, nvidia.com/gpu: 1}", Some(2_000), Some(1 << 20), 4),
        ("{cpu: many, memory: '1e6'}", None, Some(1_000_000), 4),
        ("{}", None, None, 3),
    ] {
        let imported = imported(limits);
        let jobs = read(&imported);
        assert_eq!(jobs[0].placement.labels, [("disk".into(), "ssd".into())]);
        let Action::Command(command) = &jobs[0].action else { panic!("a command") };
        assert_eq!((command.limits.cpu, command.limits.memory), (cpu, memory), "{limits}");
        assert_eq!(imported.notes.len(), notes, "{:?}", imported.notes);
    }
}

#[test]
fn a_cron_job_keeps_its_volumes_and_init_containers() {
    let text = "apiVersion: batch/v1
kind: CronJob
metadata: {name: backup}
spec:
  schedule: '@daily'
  jobTemplate: {spec: {template: {spec: {
    volumes: [{name: work, emptyDir: {}}, {name: data, hostPath: {path: /srv/shop}},
      {name: keys, secret: {secretName: vault}}, {name: disk, persistentVolumeClaim: {claimName: a}}],
    initContainers: [{name: dump, image: a, volumeMounts: [{name: work, mountPath: /work},
      {name: data, mountPath: /data, subPath: db, readOnly: true}]}],
    containers: [{name: upload, image: b, volumeMounts: [{name: work, mountPath: /work},
      {name: keys, mountPath: /keys}, {name: disk, mountPath: /disk}]}]}}}}
";
    let imported = import(text, &ImportOptions::default());
    let [dump, upload] = &read(&imported)[..] else { panic!("{}", imported.yaml()) };
    assert!(dump.pipeline.has_workspace && upload.depends_on == [dump.name.clone()]);
    let sources = |job: &JobSpec| {
        let Action::Command(command) = &job.action else { panic!("a command") };
        command.volumes.iter().map(|volume| volume.source.clone()).collect::<Vec<_>>()
    };
    let work = VolumeSource::Workspace("work".into());
    assert_eq!(sources(dump), [work.clone(), VolumeSource::HostPath("/srv/shop/db".into())]);
    assert_eq!(sources(upload), [work, VolumeSource::Secret("vault".into())]);
    let notes = imported.notes.join("\n");
    assert!(notes.contains("the persistentVolumeClaim volume at /disk"), "{notes}");
}
