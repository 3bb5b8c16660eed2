//! Converts the CronJobs of Kubernetes.

use documents::resources::{PlainDocuments, bytes, processors};
use serde_json::{Value, json};

use super::{Imported, document, fault};

/// CronJob fields that are copied unchanged.
const COPIED_FIELDS: [&str; 7] = [
    "schedule",
    "timeZone",
    "concurrencyPolicy",
    "startingDeadlineSeconds",
    "suspend",
    "successfulJobsHistoryLimit",
    "failedJobsHistoryLimit",
];

/// The CronJob fields that affect behaviour but cannot be imported, as three lists: for the
/// container, the pod spec and the Job spec.
const LEFT_OUT: [&[&str]; 3] =
    [&["lifecycle"], &["affinity"], &["completions", "parallelism", "podFailurePolicy"]];

/// The default `backoffLimit` of Kubernetes.
const BACKOFF_LIMIT: u64 = 6;

pub(super) fn import(documents: &PlainDocuments) -> Imported {
    let mut imported = Imported { errors: documents.errors.clone(), ..Imported::default() };
    for document in documents.whole.iter().filter(|document| !document.is_null()) {
        let name = document["metadata"]["name"].as_str().unwrap_or("job");
        if document["kind"] != "CronJob" {
            let kind = document["kind"].as_str().unwrap_or("a document");
            imported.notes.push(format!("{kind} {name}: left out; only CronJobs are read"));
            continue;
        }
        match jobs(name, document, &mut imported.notes) {
            Ok(jobs) => imported.jobs.extend(jobs),
            Err(reason) => imported.errors.push(format!("{name}: {reason}")),
        }
    }
    imported
}

/// Converts a CronJob to one job or, if it has init containers, to a chain of dependent jobs. The
/// first job gets the CronJob's name and schedule.
fn jobs(name: &str, cron_job: &Value, notes: &mut Vec<String>) -> Result<Vec<Value>, String> {
    let mut first_fields = Some(schedule(&cron_job["spec"])?);
    let job = &cron_job["spec"]["jobTemplate"]["spec"];
    let pod = &job["template"]["spec"];
    let [main, others @ ..] = items(&pod["containers"]) else {
        return Err("there is no container".into());
    };
    let (sidecars, init): (Vec<_>, Vec<_>) =
        items(&pod["initContainers"]).iter().partition(|it| it["restartPolicy"] == "Always");
    if !others.is_empty() {
        notes.push(format!("{name}: only its first container is read"));
    }
    if !sidecars.is_empty() {
        notes.push(format!("{name}: left out: initContainers with restartPolicy: Always"));
    }
    let mut steps: Vec<Value> = Vec::new();
    for (index, container) in init.into_iter().chain([main]).enumerate() {
        let previous = steps.last().map(|step| &step["metadata"]["name"]);
        let spec = first_fields.take().unwrap_or_else(|| json!({"dependsOn": [previous]}));
        let suffix = container["name"].as_str().map_or_else(|| index.to_string(), String::from);
        let step_name = if index == 0 { name.into() } else { format!("{name}-{suffix}") };
        let mut step = document(&step_name, step_spec(&step_name, spec, job, container, notes)?);
        if let Some(namespace) = cron_job["metadata"]["namespace"].as_str() {
            step["metadata"]["namespace"] = namespace.into();
        }
        steps.push(step);
    }
    join_steps(name, &mut steps, notes);
    Ok(steps)
}

/// Gives the first job in a chain the fields that make all jobs of the chain behave like the
/// containers of one pod.
fn join_steps(name: &str, steps: &mut [Value], notes: &mut Vec<String>) {
    let mut volumes = steps.iter().flat_map(|step| items(&step["spec"]["command"]["volumes"]));
    let is_chain = steps.len() > 1;
    // The workspace also keeps all steps on one worker, whose host paths they may share.
    let needs_workspace = volumes.any(|it| is_chain || it.get("workspacePath").is_some());
    let Some(first) = steps.first_mut().map(|step| &mut step["spec"]) else { return };
    if needs_workspace {
        first["workspace"] = true.into();
    }
    if is_chain {
        notes.push(format!(
            "{name}: its initContainers and its container become a chain of jobs that begins with \
             {name}; retries, the timeout and Replace apply to each job separately"
        ));
    }
    if is_chain && first["concurrencyPolicy"] == "Forbid" {
        first["maxActiveRuns"] = 1.into();
    }
}

/// Adds the fields for one container of a Job to `spec`.
fn step_spec(
    name: &str,
    mut spec: Value,
    job: &Value,
    container: &Value,
    notes: &mut Vec<String>,
) -> Result<Value, String> {
    let pod = &job["template"]["spec"];
    let fields = [container, pod, job].into_iter().zip(LEFT_OUT);
    let fields = fields.flat_map(|(of, names)| names.iter().filter(|name| is_set(&of[**name])));
    let fields: Vec<&str> = fields.copied().collect();
    if !fields.is_empty() {
        notes.push(format!("{name}: left out: {}", fields.join(", ")));
    }
    spec["command"] = command(name, container, notes)?;
    let volumes = super::volumes::convert(name, pod, container, notes);
    if !volumes.is_empty() {
        spec["command"]["volumes"] = volumes.into();
    }
    if let Some(limits) = limits(name, &container["resources"]["limits"], notes) {
        spec["command"]["limits"] = limits;
    }
    if let Some(labels) = pod["nodeSelector"].as_object().filter(|labels| !labels.is_empty()) {
        notes.push(format!(
            "{name}: it needs nodes with the labels of its nodeSelector (--worker-label)"
        ));
        spec["nodeSelector"] = labels.clone().into();
    }
    let user = &pod["securityContext"]["runAsUser"];
    let user =
        Some(&container["securityContext"]["runAsUser"]).filter(|it| it.is_u64()).unwrap_or(user);
    if let Some(user) = user.as_u64() {
        spec["command"]["user"] = user.to_string().into();
    }
    if [container, pod].iter().any(|it| it["securityContext"]["runAsGroup"].is_u64()) {
        notes.push(format!("{name}: left out: runAsGroup"));
    }
    if container["imagePullPolicy"] == "Always" {
        notes.push(format!("{name}: left out: imagePullPolicy; only a missing image is pulled"));
    }
    attempts(name, job, &mut spec, notes);
    Ok(spec)
}

/// Builds the start of a ScheduledJob spec from the CronJob spec `of`: its schedule, and the fields
/// that need no conversion.
fn schedule(of: &Value) -> Result<Value, String> {
    let mut spec = json!({});
    for field in COPIED_FIELDS {
        let value = &of[field];
        if !value.is_null() {
            spec[field] = value.clone();
        }
    }
    let schedule = spec["schedule"].as_str().ok_or("there is no schedule")?;
    // The syntax that predates the field `timeZone`.
    let zone = schedule.strip_prefix("CRON_TZ=").or_else(|| schedule.strip_prefix("TZ="));
    let zone = zone.and_then(|rest| rest.split_once(' '));
    let zone = zone.map(|(zone, schedule)| (zone.to_owned(), schedule.trim().to_owned()));
    if let Some((zone, schedule)) = zone {
        (spec["timeZone"], spec["schedule"]) = (zone.into(), schedule.into());
    }
    let schedule = with_kubernetes_days(spec["schedule"].as_str().unwrap_or_default());
    if let Some(reason) = fault(&schedule) {
        return Err(reason);
    }
    spec["schedule"] = schedule.into();
    Ok(spec)
}

/// Rewrites a schedule's day-of-month and day-of-week fields to preserve their Kubernetes meaning.
/// If both fields are restricted, a day matches if either does. But cron treats any field that
/// begins with `*` as unrestricted, while Kubernetes does so only if the field has a `*` without a
/// step.
fn with_kubernetes_days(schedule: &str) -> String {
    let fields: Vec<&str> = schedule.split_whitespace().collect();
    let [minute, hour, day, month, weekday] = fields[..] else { return schedule.into() };
    let is_any =
        |field: &str| field.split(',').any(|part| matches!(part, "*" | "?" | "*/1" | "?/1"));
    let rewrite = |field: &str, other: &str, range: &str| match () {
        () if is_any(field) && field.len() > 1 => "*".to_owned(),
        () if is_any(field) || is_any(other) => field.to_owned(),
        () => field.replace(['*', '?'], range),
    };
    format!(
        "{minute} {hour} {} {month} {}",
        rewrite(day, weekday, "1-31"),
        rewrite(weekday, day, "0-6")
    )
}

/// Converts the retry limit and the deadline.
fn attempts(name: &str, job: &Value, spec: &mut Value, notes: &mut Vec<String>) {
    let pod = &job["template"]["spec"];
    let written = &job["backoffLimit"];
    let limit = written.as_u64().or_else(|| written.as_str()?.parse().ok());
    if limit.is_none() && !written.is_null() {
        notes.push(format!("{name}: backoffLimit is no number, so {BACKOFF_LIMIT} is used"));
    }

    let tries = match pod["restartPolicy"].as_str() {
        Some("Never" | "OnFailure") | None => limit.unwrap_or(BACKOFF_LIMIT),
        Some(_) => 0,
    };
    if tries > 0 {
        spec["retries"] = json!({"limit": tries.min(20)});
    }
    let (of_job, of_pod) = (&job["activeDeadlineSeconds"], &pod["activeDeadlineSeconds"]);
    if let Some(seconds) = [of_job, of_pod].into_iter().filter_map(Value::as_u64).min() {
        spec["timeout"] =
            format!("{}h{}m{}s", seconds / 3_600, seconds / 60 % 60, seconds % 60).into();
        // Each attempt has its own pod, unless the pod restarts its container.
        let is_of_attempt = of_job.is_null() && pod["restartPolicy"] == "Never";
        if tries > 0 && !is_of_attempt {
            notes.push(format!(
                "{name}: its activeDeadlineSeconds becomes the timeout of each attempt; in Kubernetes it is \
                 that of all together. `retries: {{limit: 0}}` allows one attempt"
            ));
        }
    }
}

/// Whether a CronJob field has a non-default value. Null, empty and 1 (the default of `completions`
/// and `parallelism`) count as unset.
fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        value => *value != 1,
    }
}

fn command(name: &str, container: &Value, notes: &mut Vec<String>) -> Result<Value, String> {
    let mut command = environment(name, container, notes);
    let words = |field: &str| -> Vec<String> {
        let words = items(&container[field]).iter();
        let word = |it: &Value| it.as_str().map_or_else(|| it.to_string(), str::to_owned);
        words.map(|it| expanded(&word(it), &command["env"])).collect()
    };
    let (program, arguments) = (words("command"), words("args"));
    let values = command["env"].as_object().into_iter().flatten().filter_map(|it| it.1.as_str());
    let texts: Vec<&str> =
        program.iter().chain(&arguments).map(String::as_str).chain(values).collect();
    for variable in items(&command["envFrom"]).iter().filter_map(|it| it["name"].as_str()) {
        if texts.iter().any(|text| text.contains(&format!("$({variable})"))) {
            notes.push(format!(
                "{name}: $({variable}) is not replaced, since its value is in a Secret; read \
                 ${variable} in a shell instead"
            ));
        }
    }
    match (container["image"].as_str(), program.is_empty()) {
        (None, true) => return Err("its container has neither an image nor a command".into()),
        (None, false) => {
            notes.push(format!("{name}: it has no image, and runs on the node itself"))
        }
        (Some(image), _) => {
            notes.push(format!("{name}: it needs a worker with Podman or Docker, for {image}"));
            command["image"] = image.into();
        }
    }
    if !program.is_empty() {
        command["argv"] = [program, arguments].concat().into();
    } else if !arguments.is_empty() {
        command["args"] = arguments.into();
    }
    if let Some(directory) = container["workingDir"].as_str() {
        command["directory"] = directory.into();
    }
    Ok(command)
}

/// Converts a container's `env` and `envFrom` to the fields of a command.
fn environment(name: &str, container: &Value, notes: &mut Vec<String>) -> Value {
    let (mut command, mut sources) = (json!({}), Vec::new());
    for source in items(&container["envFrom"]) {
        let Some(secret) = source["secretRef"]["name"].as_str() else {
            let config_map = source["configMapRef"]["name"].as_str().unwrap_or_default();
            notes.push(format!("{name}: left out: the variables of ConfigMap {config_map}"));
            continue;
        };
        let mut entry = json!({"secretRef": {"name": secret}});
        if let Some(prefix) = source["prefix"].as_str() {
            entry["prefix"] = prefix.into();
        }
        sources.push(entry);
    }
    let whole = items(&container["envFrom"]).iter().map(|source| &source["secretRef"]);
    let keys = items(&container["env"]).iter().map(|it| &it["valueFrom"]["secretKeyRef"]);
    for secret in whole.chain(keys).filter(|secret| secret["optional"] == true) {
        let secret = secret["name"].as_str().unwrap_or_default();
        notes.push(format!("{name}: Secret {secret} is not optional here: runs fail without it"));
    }
    for variable in items(&container["env"]) {
        let (key, from) = (variable["name"].as_str().unwrap_or_default(), &variable["valueFrom"]);
        let secret = &from["secretKeyRef"];
        if secret.is_object() {
            let secret = json!({"name": secret["name"], "key": secret["key"]});
            sources.push(json!({"name": key, "secretKeyRef": secret}));
        } else if let Some(value) = variable["value"].as_str() {
            // Kubernetes expands the variables that come earlier in the list.
            let value = expanded(value, &command["env"]);
            command["env"][key] = value.into();
        } else {
            notes.push(format!("{name}: the variable {key} has no value here"));
        }
    }
    if !sources.is_empty() {
        command["envFrom"] = sources.into();
    }
    command
}

pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Converts the container's CPU and memory limits.
fn limits(name: &str, of: &Value, notes: &mut Vec<String>) -> Option<Value> {
    let mut limits = json!({});
    for (resource, quantity) in of.as_object()? {
        let text = quantity.as_str().map_or_else(|| quantity.to_string(), str::to_owned);
        let amount = amount(&text);
        // Keep the original spelling if it has the same meaning here.
        let limit = match resource.as_str() {
            "cpu" if processors(&text).is_some() => Some(text.as_str().into()),
            "cpu" => {
                let thousandths = amount.map(|amount| format!("{}m", (amount * 1e3).round()));
                thousandths.filter(|text| processors(text).is_some()).map(Value::from)
            }
            "memory" => {
                amount.map(|amount| amount as u64).filter(|amount| *amount > 0).map(|amount| {
                    if bytes(&text) == Some(amount) { text.as_str().into() } else { amount.into() }
                })
            }
            _ => None,
        };
        match limit {
            Some(limit) => limits[resource] = limit,
            None => notes.push(format!("{name}: left out: its limit {resource}: {text}")),
        }
    }
    limits.as_object().is_some_and(|limits| !limits.is_empty()).then_some(limits)
}

/// Parses a Kubernetes quantity: `1.5`, `500m`, `128Mi`, `1e3`.
fn amount(text: &str) -> Option<f64> {
    const UNITS: [(&str, f64); 11] = [
        ("Ki", 1024.0),
        ("Mi", 1_048_576.0),
        ("Gi", 1_073_741_824.0),
        ("Ti", 1_099_511_627_776.0),
        ("Pi", 1_125_899_906_842_624.0),
        ("m", 1e-3),
        ("k", 1e3),
        ("M", 1e6),
        ("G", 1e9),
        ("T", 1e12),
        ("P", 1e15),
    ];
    let unit = UNITS.iter().find_map(|(unit, one)| Some((text.strip_suffix(unit)?, *one)));
    let (number, one) = unit.unwrap_or((text, 1.0));
    number.parse::<f64>().ok().map(|number| number * one).filter(|amount| amount.is_finite())
}

/// Expands `$(NAME)` as Kubernetes does. `$$` is a literal dollar sign, and unknown variables stay.
fn expanded(word: &str, env: &Value) -> String {
    let (mut text, mut rest) = (String::new(), word);
    while let Some(at) = rest.find('$') {
        text += &rest[..at];
        rest = &rest[at + 1..];
        let variable = rest.strip_prefix('(').and_then(|rest| rest.split_once(')'));
        if let Some(after) = rest.strip_prefix('$') {
            text.push('$');
            rest = after;
        } else if let Some((value, after)) =
            variable.and_then(|(name, after)| Some((env[name].as_str()?, after)))
        {
            text += value;
            rest = after;
        } else {
            text.push('$');
        }
    }
    text + rest
}
