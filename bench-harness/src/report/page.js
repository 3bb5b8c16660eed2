"use strict";
// Draws the results that are embedded in the page. It makes no network request.
const runs = JSON.parse(document.getElementById("runs").textContent);
const DASHES = ["", "8 4", "2 3", "10 3 2 3", "5 5", "12 4"];
const colour = (n) => `var(--s${n % DASHES.length})`;
// The seventh line reuses the first one's colour, with another dash pattern.
const dash = (n) => DASHES[(n + Math.floor(n / DASHES.length)) % DASHES.length];
const byId = (id) => document.getElementById(id);
const number = (n, digits = 0) =>
  n.toLocaleString("en", { minimumFractionDigits: digits, maximumFractionDigits: digits });

function time(us) {
  const [value, unit] = us < 1e3 ? [us, "µs"] : us < 1e6 ? [us / 1e3, "ms"] : [us / 1e6, "s"];
  return `${Number(value.toPrecision(3))} ${unit}`;
}

function element(name, attributes = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.append(...children);
  return made;
}

function shape(name, attributes = {}, text = "") {
  const made = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.textContent = text;
  return made;
}

// Labels the runs by name or URL, and by rate, as far as these differ. Duplicates get a number.
function names() {
  const parts = [(run) => run.name ?? run.url, (run) => (run.rate ? `${number(run.rate)}/s` : "closed loop")];
  const telling = parts.filter((of) => new Set(runs.map(of)).size > 1);
  const shortest = telling.find((of) => new Set(runs.map(of)).size === runs.length);
  const seen = new Map();
  return runs.map((run) => {
    const name = (shortest ? [shortest] : telling.length ? telling : parts).map((of) => of(run)).join(", ");
    seen.set(name, (seen.get(name) ?? 0) + 1);
    return seen.get(name) > 1 ? `${name} (${seen.get(name)})` : name;
  });
}
const NAMES = names();

function sample(n) {
  const line = shape("svg", { viewBox: "0 0 26 10", class: "key" });
  line.append(shape("line", {
    x1: 0, x2: 26, y1: 5, y2: 5, "stroke-width": 3, "stroke-dasharray": dash(n),
    style: `stroke: ${colour(n)}`,
  }));
  return line;
}

function legend(shown) {
  const box = element("div", { class: "legend" });
  if (runs.length > 1) shown.forEach((n) => box.append(element("span", {}, sample(n), NAMES[n])));
  return box;
}

// Ticks of a linear axis: at most about six, at 1, 2 or 5 times a power of ten.
function linearMarks(top) {
  const raw = top / 5;
  const power = 10 ** Math.floor(Math.log10(raw));
  const step = [1, 2, 5, 10].find((n) => n * power >= raw) * power;
  const marks = [];
  for (let at = 0; at <= top * 1.0001; at += step) marks.push(at);
  return marks;
}

// Ticks of a logarithmic axis: powers of ten, and their multiples by 2 and 5 if there are few.
function logMarks(low, high) {
  const steps = high / low < 100 ? [1, 2, 5] : [1];
  const all = [];
  for (let p = Math.floor(Math.log10(low)); p <= Math.ceil(Math.log10(high)); p++) all.push(...steps.map((n) => n * 10 ** p));
  const first = all.findLastIndex((mark) => mark <= low * 1.0001), last = all.findIndex((mark) => mark >= high * 0.9999);
  return all.slice(first, Math.max(last, first + 1) + 1);
}

// A chart of lines: `lines` are {run, points: [[x, y]], hollow}, x between 0 and 1.
function chart(box, lines, xMarks, { log = false, dots = false, show = time, describe }) {
  const width = Math.max(300, Math.min(960, box.clientWidth || 720));
  const height = Math.round(Math.max(240, width * 0.45));
  const edge = { left: 58, right: 14, top: 12, bottom: 28 };
  const values = lines.flatMap((line) => line.points.map((point) => point[1])).filter((y) => y > 0 || !log);
  if (!values.length) return box.replaceChildren(element("p", { class: "note" }, "No requests."));
  const low = Math.min(...values), high = Math.max(...values);
  const marks = log ? logMarks(low, high) : linearMarks(high || 1);
  const [from, to] = log ? [Math.log10(marks[0]), Math.log10(marks.at(-1))] : [0, Math.max(high * 1.03, marks.at(-1))];
  const x = (share) => edge.left + share * (width - edge.left - edge.right);
  const y = (value) => {
    const at = log ? Math.log10(Math.max(value, marks[0])) : value;
    return height - edge.bottom - ((at - from) / (to - from || 1)) * (height - edge.top - edge.bottom);
  };
  const svg = shape("svg", { viewBox: `0 0 ${width} ${height}`, role: "img" });
  for (const mark of marks) {
    svg.append(shape("line", { class: "grid", x1: x(0), x2: x(1), y1: y(mark), y2: y(mark) }));
    svg.append(shape("text", { x: edge.left - 6, y: y(mark) + 4, "text-anchor": "end" }, mark ? show(mark) : "0"));
  }
  let free = 0;
  for (const [share, label] of xMarks) {
    svg.append(shape("line", { class: "grid", x1: x(share), x2: x(share), y1: edge.top, y2: height - edge.bottom }));
    const half = label.length * 3.4, centre = Math.min(Math.max(x(share), half), width - half);
    if (centre - half < free) continue; // no room for this one
    free = centre + half + 8;
    svg.append(shape("text", { x: centre, y: height - 8, "text-anchor": "middle" }, label));
  }
  for (const line of lines) {
    const style = `stroke: ${colour(line.run)}`;
    const path = line.points.map(([px, py], n) => `${n ? "L" : "M"}${x(px).toFixed(1)} ${y(py).toFixed(1)}`);
    svg.append(shape("path", { class: "line", d: path.join(""), style, "stroke-dasharray": dash(line.run) }));
    if (dots) line.points.forEach(([px, py], n) => svg.append(shape("circle", {
      cx: x(px), cy: y(py), r: 4, style: `${style}; stroke-width: 2; fill: ${line.hollow?.[n] ? "var(--paper)" : colour(line.run)}`,
    })));
  }
  const readout = element("div", { class: "readout" });
  point(svg, readout, lines, { x, width, edge, height, show, describe });
  box.replaceChildren(svg, readout, legend([...new Set(lines.map((line) => line.run))]));
}

// Shows the values under the mouse pointer or finger.
function point(svg, readout, lines, { x, width, edge, height, show, describe }) {
  const cursor = shape("line", { class: "cursor", y1: edge.top, y2: height - edge.bottom, visibility: "hidden" });
  svg.append(cursor);
  svg.addEventListener("pointermove", (event) => {
    const bounds = svg.getBoundingClientRect();
    const at = ((event.clientX - bounds.left) * width) / bounds.width;
    const nearest = lines.map((line) => line.points.reduce((best, one) =>
      Math.abs(x(one[0]) - at) < Math.abs(x(best[0]) - at) ? one : best));
    const where = x(nearest[0][0]);
    cursor.setAttribute("x1", where);
    cursor.setAttribute("x2", where);
    cursor.setAttribute("visibility", "visible");
    const told = nearest.map((one, n) =>
      `${lines.length > 1 ? `${lines[n].name ?? NAMES[lines[n].run]} ` : ""}${show(one[1])}`);
    readout.textContent = `${describe(nearest[0])}: ${told.join(" · ")}`;
  });
}

function buttons(box, choices, chosen, choose) {
  box.replaceChildren(...choices.map(([value, label]) => {
    const button = element("button", { type: "button", "aria-pressed": String(value === chosen) }, label);
    button.addEventListener("click", () => choose(value));
    return button;
  }));
}

let log = true, quantile = "p99_us";

function drawPercentiles() {
  buttons(byId("scale"), [[true, "Logarithmic"], [false, "Linear"]], log, (value) => { log = value; draw(); });
  const nines = (percent) => -Math.log10(Math.max(1 - percent / 100, 1e-9));
  const last = (run) => nines((1 - 1 / Math.max(run.latency.requests, 2)) * 100);
  const far = Math.max(1, ...runs.map(last));
  const lines = runs.map((run, n) => ({
    run: n,
    points: run.percentiles.map(([percent, us]) => [Math.min(nines(percent), last(run)) / far, us, percent]),
  }));
  const marks = [0, 50, 90, 99, 99.9, 99.99, 99.999, 99.9999].filter((percent) => nines(percent) <= far + 0.01);
  chart(byId("percentiles"), lines, marks.map((percent) => [nines(percent) / far, `${percent}%`]), {
    log, describe: (one) => `${Number(one[2].toFixed(5))}%`,
  });
}

function drawTime() {
  const timed = runs.map((run, n) => [run, n]).filter(([run]) => run.over_time?.length > 1);
  byId("time-section").hidden = !timed.length;
  if (!timed.length) return;
  const choices = [["p50_us", "Median"], ["p99_us", "99%"], ["max_us", "Longest"]];
  buttons(byId("quantile"), choices, quantile, (value) => { quantile = value; draw(); });
  const whole = Math.max(...timed.map(([run]) => run.seconds));
  const lines = timed.map(([run, n]) => ({
    run: n,
    points: run.over_time.filter((part) => part.requests).map((part) => [part.at_s / whole, part[quantile], part.at_s]),
  })).filter((line) => line.points.length);
  const marks = linearMarks(whole).filter((at) => at <= whole).map((at) => [at / whole, `${Number(at.toPrecision(3))} s`]);
  chart(byId("time"), lines, marks, { log, describe: (one) => `after ${Number(one[2].toFixed(2))} s` });
}

// Charts the response rate and the error rate. Results of older releases have neither.
function drawThroughput() {
  const timed = runs.map((run, n) => [run, n]).filter(([run]) => run.over_time?.[0]?.errors !== undefined);
  byId("throughput-section").hidden = !timed.length;
  if (!timed.length) return;
  const whole = Math.max(...timed.map(([run]) => run.seconds));
  const marks = linearMarks(whole).filter((at) => at <= whole).map((at) => [at / whole, `${Number(at.toPrecision(3))} s`]);
  const show = (rate) => (rate < 1e3 ? `${Number(rate.toPrecision(3))}/s` : `${Number((rate / 1e3).toPrecision(3))}k/s`);
  for (const [id, field] of [["throughput", "requests_per_second"], ["errors", "errors_per_second"]]) {
    const lines = timed.map(([run, n]) => ({ run: n, points: run.over_time.map((part) => [part.at_s / whole, part[field], part.at_s]) }));
    chart(byId(id), lines, marks, { show, describe: (one) => `after ${Number(one[2].toFixed(2))} s` });
  }
}

function breakdownTable(rows) {
  const columns = [
    ["Count", (row) => number(row.requests)],
    ...("errors" in rows[0] ? [["Errors", (row) => number(row.errors)]] : []),
    ...["p50", "p90", "p99", "p99.9", "max"].map((name) => [name, (row) => (row.requests ? time(row[`${name}_us`]) : "–")]),
  ];
  const head = element("tr", {}, element("th", {}, "Name"), ...columns.map(([name]) => element("th", {}, name)));
  const body = rows.map((row) => element("tr", {},
    element("td", {}, row.name), ...columns.map(([name, of]) => element("td", { "data-name": name }, of(row)))));
  return element("div", { class: "scroll" },
    element("table", { class: "breakdown" }, element("thead", {}, head), element("tbody", {}, ...body)));
}

// A bar for each row: dark up to the median, and light up to the 99th percentile.
function bars(rows) {
  const top = Math.max(...rows.map((row) => row.p99_us), 1e-3);
  return element("figure", { class: "bars" }, ...rows.flatMap((row) => {
    const bar = shape("svg", { viewBox: "0 0 100 1", preserveAspectRatio: "none", "aria-hidden": "true" });
    bar.append(shape("rect", { width: (100 * row.p99_us) / top, height: 1, opacity: 0.35 }));
    bar.append(shape("rect", { width: (100 * row.p50_us) / top, height: 1 }));
    return [element("span", {}, row.name), bar, element("span", {}, `p50 ${time(row.p50_us)}, p99 ${time(row.p99_us)}`)];
  }));
}

function drawBreakdowns() {
  const sections = [
    ["by_name", "By request"], ["by_command", "By command"], ["by_status", "By status"], ["by_step", "By step"],
    ["phases", "Where the time went", bars], ["server_timing", "Server-Timing", bars],
  ];
  byId("breakdowns").replaceChildren(...sections.flatMap(([field, title, figure]) => {
    const parts = runs.flatMap((run, n) => (run[field]?.length ? [
      ...(runs.length > 1 ? [element("strong", {}, sample(n), NAMES[n])] : []),
      ...(figure ? [figure(run[field])] : []),
      breakdownTable(run[field]),
    ] : []));
    return parts.length ? [element("h2", {}, title), ...parts] : [];
  }));
}

function drawRates() {
  const groups = new Map();
  runs.forEach((run, n) => {
    if (!run.rate) return;
    const key = run.name ?? run.url;
    groups.set(key, [...(groups.get(key) ?? []), { run, n }]);
  });
  const several = [...groups.values()].filter((group) => new Set(group.map(({ run }) => run.rate)).size > 1);
  byId("rate-section").hidden = !several.length;
  if (!several.length) return;
  const top = Math.max(...several.flat().map(({ run }) => run.rate));
  const lines = several.flatMap((group, g) => {
    group.sort((a, b) => a.run.rate - b.run.rate);
    return [["p50", 0], ["p99", 1], ["p99.9", 2]].map(([name, shift]) => ({
      run: g * 3 + shift,
      name: several.length > 1 ? `${group[0].run.name ?? group[0].run.url} ${name}` : name,
      points: group.map(({ run }) => [run.rate / top, run.latency[`${name}_us`], run.rate]),
      hollow: group.map(({ run }) => !run.valid),
    }));
  });
  const marks = linearMarks(top).filter((at) => at <= top).map((at) => [at / top, number(at)]);
  const box = byId("rates");
  chart(box, lines, marks, { log, dots: true, describe: (one) => `${number(one[2])} requests/s` });
  const key = element("div", { class: "legend" });
  lines.forEach((line) => key.append(element("span", {}, sample(line.run), line.name)));
  box.lastChild.replaceWith(key);
}

function drawSummary() {
  const columns = ["p50", "p90", "p99", "p99.9", "p99.99", "max"];
  const head = element("tr", {}, ...["Run", "Verdict", "Requests/s", ...columns].map((text) => element("th", {}, text)));
  const latencies = (of) => columns.map((name) => element("td", { "data-name": name }, time(of[`${name}_us`])));
  const missed = (run) => run.failed_thresholds ?? [];
  const rows = runs.flatMap((run, n) => {
    const name = runs.length > 1 ? NAMES[n] : "This run";
    const row = element("tr", {},
      element("td", {}, ...(runs.length > 1 ? [sample(n)] : []), run.disturbed ? `${name}, undisturbed` : name),
      element("td", { class: run.valid && !missed(run).length ? "valid" : "invalid", "data-name": "Verdict" },
        (run.valid ? "valid" : run.partial ? "partial" : "invalid") + (missed(run).length ? ", threshold missed" : "")),
      element("td", { "data-name": "Requests/s" }, number(run.requests_per_second)),
      ...latencies(run.latency));
    if (!run.disturbed) return [row];
    // The part of the same run during which the command of --disturb was running.
    return [row, element("tr", {}, element("td", {}, `${name}, disturbed`), element("td"), element("td"), ...latencies(run.disturbed))];
  });
  const objections = runs.flatMap((run, n) => runs.length === 1
    ? run.objections.map((why) => element("li", {}, why))
    : run.objections.slice(0, 1).map((why) => element("li", {}, `${NAMES[n]}: ${why}`)));
  const failures = runs.flatMap((run, n) =>
    missed(run).map((reason) => element("li", {}, `${runs.length > 1 ? `${NAMES[n]}: ` : ""}FAILED: ${reason}`)));
  objections.unshift(...failures);
  byId("summary").replaceChildren(
    element("div", { class: "scroll" }, element("table", {}, element("thead", {}, head), element("tbody", {}, ...rows))),
    ...(objections.length ? [element("ul", { class: "objections" }, ...objections)] : []),
    ...runs.filter((run) => run.advice).map((run) => element("p", {}, run.advice)));
}

function drawDetails() {
  byId("details").replaceChildren(...runs.flatMap((run, n) => {
    const machine = run.environment ?? {};
    const facts = {
      Server: run.url, Model: run.model, Started: new Date(run.started * 1e3).toISOString().replace(/\.\d+Z/, " UTC").replace("T", " "),
      Measured: `${number(run.seconds, 1)} s, ${number(run.latency.requests)} requests over ${run.connections} connections`,
      Client: `${run.threads} thread${run.threads === 1 ? "" : "s"}, driver ${run.driver}, seed ${run.seed}` +
        (run.lateness.requests ? `; late by ${time(run.lateness.p50_us)} (50%), ${time(run.lateness.p99_us)} (99%)` : ""),
      Machine: [machine.cpu, `${machine.cores} cores`, machine.memory, machine.virtual && "virtual"].filter(Boolean).join(", "),
      System: [machine.kernel, machine.governor && `governor ${machine.governor}`, `load ${machine.load_average}`].filter(Boolean).join(", "),
      Harness: machine.harness,
    };
    if (run.load) facts.Load = run.load;
    if (run.repeated_intervals?.length) {
      facts["Repeated after a pause of the host"] = run.repeated_intervals
        .map((part) => `${number(part.at_s, 1)} to ${number(part.at_s + part.seconds, 1)} s (${time(part.pause_ms * 1e3)})`).join(", ");
    }
    for (const [kind, count] of Object.entries(run.protocol_errors ?? {})) facts[`Protocol errors (${kind})`] = number(count);
    for (const agent of run.agents ?? []) {
      facts[`Agent ${agent.address}`] = agent.problem ?? `${number(agent.requests)} requests, p99 ${time(agent.p99_us)}`;
    }
    const list = element("dl");
    for (const [name, value] of Object.entries(facts)) list.append(element("dt", {}, name), element("dd", {}, value ?? ""));
    return [...(runs.length > 1 ? [element("strong", {}, sample(n), NAMES[n])] : []), list];
  }));
}

function draw() {
  drawPercentiles();
  drawTime();
  drawThroughput();
  drawRates();
}

byId("title").textContent = runs.length === 1 ? runs[0].name ?? runs[0].url : `${runs.length} runs`;
byId("subtitle").textContent = runs.length === 1
  ? `${runs[0].model}${runs[0].load ? `, ${runs[0].load}` : runs[0].rate ? `, ${number(runs[0].rate)} requests a second` : ""}, ${runs[0].connections} connections`
  : "corelane-bench";
document.title = byId("title").textContent;
drawSummary();
drawBreakdowns();
drawDetails();
draw();
let width = innerWidth;
addEventListener("resize", () => {
  if (innerWidth === width) return; // a phone's address bar comes and goes
  width = innerWidth;
  draw();
});
