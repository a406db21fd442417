// The dashboard. All text from the cluster enters the page as text nodes, never as HTML.
const POLL_MS = 1000;
const HISTORY_POLL_MS = 15000;
const STALE_AFTER_S = 5;

const byId = (id) => document.getElementById(id);
const placements = new Map();
let updatedAt = null;
let staleReason = "";
let lastLocations = "";
let historyTimer;

function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat().filter((child) => child || child === 0));
  return element;
}

// Changes only the nodes that differ, so that the focus and text selections survive an update.
function patch(parent, children) {
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(child);
    else if (old.nodeType === Node.ELEMENT_NODE && old.cloneNode().isEqualNode(child.cloneNode()))
      patch(old, [...child.childNodes]);
    else if (!old.isEqualNode(child)) old.replaceWith(child);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

async function get(path, timeoutMs = 3000) {
  const response = await fetch(`api/v1/${path}`, { signal: AbortSignal.timeout(timeoutMs) });
  const body = await response.json();
  if (!response.ok) throw new Error(body.detail);
  return body;
}

const words = (name) => name.replaceAll("_", " ");
const badge = (text, level) => h("span", { class: `badge ${level}` }, text);

function duration(seconds) {
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  return seconds < 120 ? `${seconds.toFixed(1)} s` : `${Math.round(seconds / 60)} min`;
}

function table(label, headings, rows) {
  if (!rows.length) return null;
  return h("div", { class: "scroll", tabindex: 0, role: "region", "aria-label": label },
    h("table", {},
      h("thead", {}, h("tr", {}, headings.map((text) => h("th", { scope: "col" }, text)))),
      h("tbody", {}, rows.map((cells) => h("tr", {}, cells.map((cell) => h("td", {}, cell)))))));
}

function button(label, question, action, body) {
  const data = { "data-question": question, "data-action": action, "data-body": JSON.stringify(body) };
  return h("button", { type: "button", ...data }, label);
}

function nodeCard(node, status, actions) {
  const groups = status.groups.filter((group) => group.active?.includes(node.name));
  const level = node.state === "online" ? "healthy" : node.alive ? "degraded" : "failed";
  const notes = [node.is_leader && "leader", node.note].filter(Boolean).join(", ");
  const [label, question] = node.standby
    ? ["Resume", `Let ${node.name} run groups again?`]
    : ["Standby", `Move all groups off ${node.name}?`];
  return h("section", { "data-node": node.name },
    h("div", { class: "heading" }, h("h3", {}, node.name), badge(node.state, level)),
    h("p", {}, groups.length ? `runs ${groups.map((group) => group.name).join(", ")}` : "runs no group"),
    h("p", { class: "muted" }, notes || "\u00a0"),
    actions && !node.witness && button(label, question, "standby", { node: node.name, on: !node.standby }));
}

function serviceRow(service) {
  const working = ["started", "promoted"].includes(service.state);
  const failed = ["failed", "blocked"].includes(service.state);
  const level = failed ? "failed" : service.problem ? "degraded" : working ? "healthy" : "unknown";
  const details = Object.entries(service.details).filter(([, value]) => value !== null);
  return [
    service.name, service.node, service.role, badge(service.state, level), service.failures,
    details.map(([name, value]) => `${words(name)} ${value}`).join(", "),
    service.problem || service.last_error,
  ];
}

function backendRow(service, backend) {
  const level = { up: "healthy", down: "failed", out: "unknown" }[backend.state] ?? "degraded";
  const time = backend.response_time_ms === null ? "" : `${backend.response_time_ms.toFixed(0)} ms`;
  const numbers = [backend.weight, backend.connections, backend.requests_per_s, backend.errors];
  return [
    `${service.name} on ${service.node}`, backend.name, badge(backend.state, level),
    ...numbers.map((number) => String(number ?? "")), time,
  ];
}

function checkRow(node, check) {
  const level = { passing: "healthy", failing: "failed" }[check.state] ?? "unknown";
  const latency = check.latency_ms === null ? "" : `${check.latency_ms.toFixed(1)} ms`;
  return [check.name, node.name, badge(check.state, level), latency, check.last_error];
}

function groupCard(group, actions) {
  const active = group.active ?? [];
  const inMaintenance = ![null, "off"].includes(group.maintenance);
  const facts = [
    group.vips.length && `VIP ${group.vips.map((vip) => vip.address).join(", ")}`,
    !group.clone && `successor ${group.successor || "none"}`,
    !group.clone && `epoch ${group.epoch}`,
  ];
  return h("section", { "data-group": group.name, "data-active": active.join(" ") },
    h("div", { class: "heading" },
      h("h3", {}, group.name),
      active.length ? badge(`active on ${active.join(", ")}`, "healthy") : badge("not running", "failed"),
      inMaintenance && badge("maintenance", "degraded"),
      h("span", { class: "muted" }, facts.filter(Boolean).join(" · "))),
    h("pre", { "aria-label": "Reason for the placement" }, placements.get(group.name) ?? group.reason),
    table(`Services of ${group.name}`, ["Service", "Node", "Role", "State", "Failures", "Details", "Error"],
      group.services.map(serviceRow)),
    table(`Backends of ${group.name}`,
      ["Balancer", "Backend", "State", "Weight", "Connections", "Requests/s", "Errors", "Response time"],
      group.services.flatMap((service) => service.backends.map((backend) => backendRow(service, backend)))),
    actions && h("p", {},
      !group.clone && button("Switch over", `Stop ${group.name} and start it on its successor?`,
        "switchover", { group: group.name }),
      " ",
      button(inMaintenance ? "End maintenance" : "Maintenance",
        inMaintenance ? `Manage ${group.name} again?` : `Disable failover of ${group.name}?`,
        "maintenance", { group: group.name, on: !inMaintenance })));
}

function showStatus({ status, actions_enabled: actions }) {
  document.title = `${status.health} · ${status.cluster} · hamgr`;
  byId("cluster").textContent = status.cluster;
  if (byId("health").textContent !== status.health) byId("health").textContent = status.health;
  byId("health").className = `badge ${status.health}`;
  byId("summary").textContent = `seen from ${status.node} · ${status.voters_reachable} of ` +
    `${status.voters} voters · ZooKeeper ${status.zookeeper}`;
  patch(byId("problems"), [
    ...status.problems.map((problem) => h("li", { class: problem.severity }, `${problem.text}; ${problem.remedy}`)),
    ...status.requests.map((request) => h("li", { class: "unknown" }, `In progress: ${request}`)),
    ...status.notes.map((note) => h("li", { class: "unknown" }, note)),
  ]);
  patch(byId("nodes"), status.nodes.map((node) => nodeCard(node, status, actions)));
  const checks = table("Health checks", ["Check", "Node", "State", "Latency", "Error"],
    status.nodes.flatMap((node) => (node.checks ?? []).map((check) => checkRow(node, check))));
  const cards = status.groups.map((group) => groupCard(group, actions));
  patch(byId("groups"), checks ? [...cards, h("section", {}, h("h3", {}, "Health checks"), checks)] : cards);
}

function showStaleness() {
  const age = updatedAt === null ? null : (performance.now() - updatedAt) / 1000;
  const stale = Boolean(staleReason) || age > STALE_AFTER_S;
  document.body.classList.toggle("stale", stale);
  byId("stale").hidden = !stale;
  if (!stale) return;
  const since = age === null ? "No data" : `Stale data from ${new Date(Date.now() - age * 1000).toLocaleTimeString()}`;
  const text = `${since}: ${staleReason || "the status is not being updated"}. Try another node.`;
  if (byId("stale").textContent !== text) byId("stale").textContent = text;
  byId("health").textContent = "unknown";
  byId("health").className = "badge unknown";
  document.title = "stale · hamgr";
}

async function pollStatus() {
  try {
    const current = await get("status");
    const { status } = current;
    staleReason = status.nodes.length ? "" : status.problems.map((problem) => problem.text).join("; ");
    if (!staleReason) {
      updatedAt = performance.now() - current.age_s * 1000;
      showStatus(current);
      const locations = JSON.stringify([status.plan_revision, status.health, status.groups.map((group) => group.active)]);
      if (locations !== lastLocations) {
        lastLocations = locations;
        loadPlacements(status.groups);
        scheduleHistory(2 * POLL_MS);
      }
    }
  } catch {
    staleReason = "this node's web server does not answer";
  }
  showStaleness();
  setTimeout(pollStatus, POLL_MS);
}

async function loadPlacements(groups) {
  for (const { name } of groups) {
    const placement = await get(`groups/${encodeURIComponent(name)}/placement`).catch(() => null);
    if (placement) placements.set(name, placement.lines.join("\n"));
    else placements.delete(name);
  }
}

function failoverRow(outage) {
  const end = outage.ended ?? Date.now() / 1000;
  const released = outage.released ?? end;
  const starting = outage.starting ?? end;
  const phases = [
    [outage.cause === "node_failure" ? "detection" : "stop", released - outage.began],
    ["wait", starting - released],
    ["start", end - starting],
  ];
  const move = outage.ended ? `${outage.origin} → ${outage.target || "unknown node"}` : `${outage.origin}, not recovered`;
  return h("li", { class: "failover" },
    h("div", {},
      h("strong", {}, `${move} in ${duration(end - outage.began)}`),
      h("span", { class: "muted" }, ` ${new Date(outage.began * 1000).toLocaleString()} · ` +
        [words(outage.cause), outage.detail].filter(Boolean).join(": "))),
    h("div", { class: "phases", "aria-hidden": true }, phases.map(([name, seconds]) =>
      h("span", { class: name, style: `flex-grow: ${Math.max(seconds * 1000, 1)}` }))),
    h("div", { class: "legend" }, phases.map(([name, seconds]) =>
      h("span", {}, h("i", { class: name }), `${name} ${duration(seconds)}`))));
}

function historyCard(group) {
  return h("section", {},
    h("h3", {}, group.name),
    h("dl", { class: "figures" }, Object.entries(group.figures).map(([label, value]) =>
      h("div", {}, h("dt", {}, label), h("dd", {}, value)))),
    h("div", { class: "plots" }, Object.entries(group.plots).map(([alt, src]) => h("img", { alt, src }))),
    h("ol", { class: "failovers", "aria-label": "Failovers" }, [...group.failovers].reverse().map(failoverRow)),
    table(`Drills of ${group.name}`, ["Drills"], [...group.drills].reverse().map((line) => [line])));
}

function scheduleHistory(delayMs) {
  clearTimeout(historyTimer);
  historyTimer = setTimeout(async () => {
    scheduleHistory(HISTORY_POLL_MS);
    const since = byId("period").value;
    byId("report").href = `api/v1/report.html?since=${since}`;
    try {
      patch(byId("history"), (await get(`history?since=${since}`, HISTORY_POLL_MS)).map(historyCard));
    } catch (error) {
      patch(byId("history"), [h("p", { class: "muted" }, `The history is not available: ${error.message}`)]);
    }
  }, delayMs);
}

async function submitAction(event) {
  event.preventDefault();
  const { action, body } = byId("dialog").dataset;
  byId("confirm").disabled = true;
  byId("result").textContent = "Waiting for the leader…";
  try {
    const response = await fetch(`api/v1/actions/${action}`, {
      method: "POST",
      headers: { Authorization: `Bearer ${byId("token").value}`, "Content-Type": "application/json" },
      body,
    });
    const result = await response.json();
    byId("result").textContent = result.state ? `${result.state}: ${result.reason}` : result.detail;
    byId("confirm").disabled = Boolean(result.state);
  } catch {
    byId("result").textContent = "No answer. The action may still happen, so check the status.";
  }
  byId("close").focus();
}

async function showSwitchoverWarnings({ body, question }) {
  const response = await fetch(`api/v1/groups/${JSON.parse(body).group}/placement`);
  const { warnings = [] } = await response.json();
  if (byId("question").textContent === question) byId("question").textContent = [question, ...warnings].join(" ");
}

document.addEventListener("click", ({ target }) => {
  if (!target.matches("button[data-action]")) return;
  Object.assign(byId("dialog").dataset, { action: target.dataset.action, body: target.dataset.body });
  byId("question").textContent = target.dataset.question;
  byId("result").textContent = "";
  byId("confirm").disabled = false;
  byId("dialog").showModal();
  if (target.dataset.action === "switchover") showSwitchoverWarnings(target.dataset).catch(() => {});
});
byId("dialog").addEventListener("submit", submitAction);
byId("close").addEventListener("click", () => byId("dialog").close());
byId("period").addEventListener("change", () => scheduleHistory(0));
setInterval(showStaleness, POLL_MS);
pollStatus();
scheduleHistory(0);
