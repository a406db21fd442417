// Keeps a page current, and sends actions. The server renders and escapes all markup.
const POLL_MS = 1500;
const TIMEOUT_MS = 6000;
const ACTION_TIMEOUT_MS = 75000;
const CONTACT_MS = 60000;

const byId = (id) => document.getElementById(id);
const url = (path) => new URL(path, import.meta.url);
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const get = (target, ms = TIMEOUT_MS) => fetch(target, { signal: AbortSignal.timeout(ms) });
const parse = async (response) => new DOMParser().parseFromString(await response.text(), "text/html");
const element = (tag, textContent, id) => Object.assign(document.createElement(tag), { textContent }, id && { id });

// A live region is announced whenever its text is set.
function setText(id, text) {
  if (byId(id).textContent !== text) byId(id).textContent = text;
}

// Updates

// The wall clock is used, because the monotonic one stops while a laptop sleeps.
let observedAt = Date.now() - byId("live").dataset.age * 1000;

// Changes only what differs, so that the focus, selections and scroll positions survive.
function patch(old, next) {
  if (old.isEqualNode(next)) return;
  if (old.nodeType !== Node.ELEMENT_NODE || old.nodeName !== next.nodeName || old.id !== next.id) {
    old.replaceWith(next);
    return;
  }
  for (const name of old.getAttributeNames())
    if (name !== "open" && !next.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of next.attributes)
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  patchChildren(old, [...next.childNodes]);
}

function patchChildren(parent, children) {
  children.forEach((child, index) => {
    const kept = child.id && parent.children.namedItem(child.id);
    while (kept && parent.childNodes[index] !== kept) parent.childNodes[index].remove();
    const old = parent.childNodes[index] ?? null;
    if (!old || (old.id && old !== kept)) parent.insertBefore(child, old);
    else patch(old, child);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

function applyFilter() {
  const wanted = byId("filter")?.value.trim().toLowerCase() ?? "";
  for (const row of document.querySelectorAll("[data-search]"))
    row.hidden = !row.dataset.search.toLowerCase().includes(wanted);
}

function showStaleness() {
  const stale = Math.abs(Date.now() - observedAt) > byId("live").dataset.ageMax * 1000;
  document.body.classList.toggle("stale", stale);
  byId("stale").hidden = !stale;
  if (!stale) return;
  const time = new Date(observedAt).toLocaleTimeString();
  setText("stale", `This page has received no data since ${time}. Open the dashboard of another node.`);
  setText("health", "Unknown");
  byId("health").className = "badge unknown";
  byId("headline")?.replaceChildren(element("h1", "It is not known whether users are served"));
  byId("headline")?.setAttribute("class", "unknown");
  document.title = "Outdated · hamgr";
}

async function refresh() {
  const page = await parse(await get(location.href));
  const live = page.getElementById("live");
  if (!live) return;
  observedAt = Date.now() - live.dataset.age * 1000;
  document.title = page.title;
  setText("announcement", live.dataset.headline);
  patch(byId("live"), live);
  applyFilter();
  showStaleness();
}

// Actions

// The action in the dialog. Replies that arrive for an earlier one are dropped.
let current = null;

function showResult(action, level, text) {
  if (action !== current) return;
  Object.assign(byId("result"), { hidden: !text, className: `notice ${level}` });
  setText("result", text);
  byId("busy").hidden = level !== "ready";
}

function showSteps(action, lines) {
  if (action === current) patchChildren(byId("steps"), lines.map((line) => element("li", line)));
}

function askForToken(action, asks) {
  if (action !== current) return;
  byId("credentials").hidden = byId("confirm").hidden = byId("confirm").disabled = !asks;
  byId("token").value = "";
  byId(asks ? "token" : "close").focus();
}

// Shows the current prediction, and returns whether the one that it replaces covered it.
async function loadPreview(action) {
  const response = await get(action.previewUrl, CONTACT_MS);
  if (!response.ok) throw new Error((await response.json()).detail);
  const preview = await parse(response);
  if (action !== current) return false;
  const texts = (selector) => [...preview.querySelectorAll(selector)].map((each) => each.textContent);
  const request = preview.getElementById("question").dataset.request ?? "{}";
  const effect = [request, ...texts(".effect")].join("\n");
  // The ages and sizes in warnings change all the time.
  const warnings = texts(".notice").map((text) => text.replace(/(?<=[ (])\d[\w.]*/g, ""));
  const isCovered = effect === action.effect && warnings.every((each) => action.warnings.includes(each));
  Object.assign(action, { effect, warnings, endpoint: null }, JSON.parse(request));
  byId("preview").replaceChildren(...preview.body.childNodes);
  return isCovered;
}

// Returns whether the operator has already seen the current effect, and otherwise asks.
async function checkPreview(action, question) {
  askForToken(action, false);
  showResult(action, "ready", "");
  try {
    if (await loadPreview(action)) return true;
    showResult(action, question ? "unknown" : "idle", question);
  } catch (error) {
    showResult(action, "failed", `The effect cannot be predicted, and nothing was changed: ${error.message}`);
  }
  askForToken(action, Boolean(action.endpoint));
  return false;
}

function openPreview(button) {
  const action = (current = { previewUrl: url(`preview?${new URLSearchParams({ ...button.dataset })}`) });
  byId("preview").replaceChildren(element("h2", button.textContent, "question"));
  byId("dialog").showModal();
  showSteps(action, []);
  checkPreview(action, "");
}

const query = (path) => get(url(`api/v1/${path}`)).then((reply) => (reply.ok ? reply.json() : null)).catch(() => null);

// A request such as a switchover has no steps, so the moves of its groups show the progress.
async function followGroups(action) {
  const places = new Map();
  const lines = [];
  while (action === current && action.watched.length) {
    for (const { name, active, moving } of (await query("status"))?.status.groups ?? []) {
      const place = moving?.length
        ? `${name} is starting or stopping on ${moving.join(", ")}`
        : `${name} is active on ${active?.join(", ") || "no node"}`;
      if (action.watched.includes(name) && places.has(name) && places.get(name) !== place) lines.push(place);
      places.set(name, place);
    }
    showSteps(action, lines);
    await sleep(POLL_MS);
  }
}

async function followOperation(action, report) {
  let seenAt = Date.now();
  while (action === current && ["pending", "running", "unknown"].includes(report.state)) {
    showSteps(action, report.log);
    showResult(action, "ready", `In progress${report.reason ? `: ${report.reason}` : ""}. It continues if you close this dialog.`);
    await sleep(POLL_MS);
    const found = (await query("operations"))?.find(({ id }) => id === report.id);
    report = found ?? report;
    if (found && "known" in byId("live").dataset) seenAt = Date.now();
    else if (Date.now() - seenAt > CONTACT_MS) throw new Error("no contact");
  }
  showSteps(action, report.log);
  return report;
}

async function submit(event) {
  event.preventDefault();
  const action = current;
  const headers = { Authorization: `Bearer ${byId("token").value.trim()}`, "Content-Type": "application/json" };
  if (!(await checkPreview(action, "Nothing was done, because the predicted effect has changed. Read it again."))) return;
  showResult(action, "ready", "In progress. It continues if you close this dialog.");
  action.following ??= followGroups(action);
  try {
    const response = await fetch(url(`api/v1/actions/${action.endpoint}`), {
      method: "POST", headers, body: JSON.stringify(action.body), signal: AbortSignal.timeout(ACTION_TIMEOUT_MS),
    });
    let result = await response.json();
    if (response.status >= 500) throw new Error(result.detail);
    if (!result.state) {
      showResult(action, "failed", response.status === 401 ? "The token is wrong." : result.detail);
      askForToken(action, response.status === 401);
      return;
    }
    if (result.id) result = await followOperation(action, result);
    if (result.state === "unknown") throw new Error(result.reason);
    const text = [result.state[0].toUpperCase() + result.state.slice(1), result.reason].filter(Boolean).join(": ");
    if (result.remaining_groups?.length)
      showResult(action, "degraded", `The node still runs ${result.remaining_groups.join(", ")}. Do not power it off.`);
    else showResult(action, result.state === "done" ? "healthy" : "failed", text);
  } catch (error) {
    showResult(action, "unknown", `The result is unknown (${error.message}). The action may still happen, so check another node.`);
  }
}

document.addEventListener("click", ({ target }) => target.matches("button[data-action]") && openPreview(target));
document.addEventListener("input", applyFilter);
byId("dialog").addEventListener("submit", submit);
byId("dialog").addEventListener("close", () => {
  if (byId("dialog").open) return;
  current = null;
  byId("token").value = "";
});
byId("close").addEventListener("click", () => byId("dialog").close());
setInterval(showStaleness, 500);
for (;;) {
  await sleep(POLL_MS);
  await refresh().catch(() => {}); // `showStaleness` reports a failure that lasts.
}
