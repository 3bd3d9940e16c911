// Shows /overview, once a second. What comes from there only ever becomes text, never markup.

const REST_MS = 1000;
const ANSWER_MS_MAX = 10000;
const POINTS_MAX = 120;
const SLOTS = 16384;
// Of nodes. Neither red nor green, which are for states.
const COLOURS = ["#2f6fd0", "#6fcfe8", "#b58be8", "#c9a66b", "#1c8a99", "#e89ac7", "#6b4bb8", "#8496ad"];
const TONES = { ok: "good", active: "good", down: "bad", failed: "bad", full: "bad", unavailable: "bad", unknown: "bad" };

const $ = (selector) => document.querySelector(selector);
const tone = (state) => TONES[state] ?? "busy";
const colour = (node, index) => (node.load ? COLOURS[index % COLOURS.length] : "var(--line)");

function element(name, properties, ...children) {
  const made = Object.assign(document.createElement(name), properties);
  made.append(...children);
  return made;
}

/** Makes a function that shows a number in the largest unit that fits. */
const inUnits = (units) => (value) => {
  if (value == null) return "";
  const [unit, size] = Object.entries(units).findLast(([, size]) => size === 1 || value >= size);
  return (value / size).toLocaleString("en", { maximumFractionDigits: value / size < 10 ? 1 : 0 }) + unit;
};
const count = inUnits({ "": 1 });
const percent = inUnits({ " %": 1 });
const micros = inUnits({ " µs": 1, " ms": 1e3, " s": 1e6 });
const seconds = inUnits({ " s": 1, " min": 60, " h": 3600, " d": 86400 });
const bytes = inUnits({ " B": 1, " KiB": 2 ** 10, " MiB": 2 ** 20, " GiB": 2 ** 30, " TiB": 2 ** 40 });
const code = (text) => element("code", {}, text);

/** `cells` makes of an item what stands under each heading. */
function table(selector, items, cells) {
  const rows = items.map(cells);
  if (!rows.length) return $(selector).replaceChildren(element("caption", {}, element("small", {}, "none")));
  const cell = ([label, content]) => {
    const made = element("td", {}, content);
    made.dataset.label = label;
    return made;
  };
  $(selector).replaceChildren(
    element("thead", {}, element("tr", {}, ...Object.keys(rows[0]).map((label) => element("th", {}, label)))),
    element("tbody", {}, ...rows.map((row) => element("tr", {}, ...Object.entries(row).map(cell)))),
  );
}

function chart(selector, values, format) {
  const peak = Math.max(...values);
  const step = (POINTS_MAX - 1) / Math.max(values.length - 1, 1);
  const points = values.map((value, index) => `${index * step},${100 - (100 * value) / (peak || 1)}`);
  $(`${selector} path`).setAttribute("d", `M${points.join(" ")}`);
  $(`${selector} .figure`).textContent = format(values.at(-1)) || "–";
  $(`${selector} small`).textContent = `peak ${format(peak)}`;
}

function showRing({ ring, nodes, replicas }) {
  const point = (slot) => [Math.sin, (angle) => -Math.cos(angle)].map((part) => 42 * part((2 * Math.PI * slot) / SLOTS));
  // In two halves: one arc cannot be a whole circle.
  const arc = ([first, last]) =>
    `M${point(first)} A42,42 0 0 1 ${point((first + last + 1) / 2)} A42,42 0 0 1 ${point(last + 1)}`;
  const paths = nodes.map((node, index) => {
    const path = document.createElementNS($("#ring").namespaceURI, "path");
    path.setAttribute("d", ring.filter(([, , primary]) => primary === index).map(arc).join(" "));
    path.style.stroke = colour(node, index);
    return path;
  });
  $("#ring").replaceChildren(...paths);
  $("#answering").textContent = `${nodes.filter((node) => node.load).length} of ${nodes.length} up`;
  $("#replicas").textContent = `replicas of a key: ${replicas}`;
}

function nodeCells(node, index) {
  const { load, traffic, filled_percent: filled } = node;
  const dot = element("span", { className: "dot" });
  dot.style.background = colour(node, index);
  const name = node.rack ? `${node.address} (${node.rack})` : node.address;
  const progress = filled == null ? [] : [` ${percent(filled)}`, element("progress", { max: 100, value: filled })];
  return {
    node: element("span", { title: `${node.id}, version ${node.version}` }, dot, name),
    state: element("strong", { className: tone(node.state) }, node.state, ...progress),
    owns: percent(node.owns_percent),
    "calls/s": count(load && traffic.per_second),
    p99: micros(traffic.p99_us),
    clients: count(load?.clients),
    CPU: percent(load?.cpu_percent),
    memory: bytes(load?.memory_bytes),
    data: bytes(load?.data_bytes),
    "disk free": bytes(load?.disk_free_bytes),
    hints: count(load?.hints),
    "repair age": seconds(load?.repair_age_seconds),
    uptime: seconds(load?.uptime_seconds),
  };
}

function showState(state, reason) {
  Object.assign($("#state"), { textContent: state, className: tone(state) });
  $("#reason").textContent = reason;
  $("main").classList.toggle("stale", state === "unknown");
  document.title = `${$("#cluster").textContent}: ${state}`;
}

let past = [];

function show(overview) {
  $("main").hidden = false;
  $("#cluster").textContent = overview.cluster;
  showState(overview.state, overview.reason);
  const notes = overview.warnings.concat(overview.change ? `Change of the ring: ${overview.change}` : []);
  $("#notes").replaceChildren(...notes.map((note) => element("li", {}, note)));
  showRing(overview);
  past = [...past, overview.traffic].slice(-POINTS_MAX);
  chart("#throughput", past.map((traffic) => traffic.per_second), count);
  chart("#latency", past.map((traffic) => traffic.p99_us), micros);
  table("#nodes", overview.nodes, nodeCells);
  table("#commands", overview.commands, ([name, traffic]) => ({
    command: code(name),
    "calls/s": count(traffic.per_second),
    "errors/s": count(traffic.errors_per_second),
    p50: micros(traffic.p50_us),
    p99: micros(traffic.p99_us),
  }));
  table("#hot", overview.hot_keys, (hot) => ({
    key: code(hot.key),
    db: hot.db,
    "reads/s": count(hot.reads_per_second),
    "writes/s": count(hot.writes_per_second),
  }));
  table("#slow", overview.slow, (slow) => ({
    command: code(slow.command),
    took: micros(slow.duration_us),
    ago: seconds(slow.age_seconds),
    node: slow.node,
    client: slow.client,
  }));
}

/** Answers whether to go on: who is refused would be asked for his password every second. */
async function look() {
  try {
    // The first answer may wait for somebody who types a password.
    const signal = past.length ? AbortSignal.timeout(ANSWER_MS_MAX) : null;
    // Without the user and password that the page's address may have, which fetch refuses.
    const answer = await fetch(new URL("overview", location.origin + location.pathname), { signal });
    const body = await answer.json();
    if (answer.ok) show(body);
    else showState("unknown", body.detail);
    return ![401, 403].includes(answer.status);
  } catch (error) {
    showState("unknown", `this node does not answer; every other one has the same page (${error.message})`);
    return true;
  }
}

while (document.hidden || $("#pause").checked || (await look())) {
  await new Promise((resume) => setTimeout(resume, REST_MS));
}
