// Plays a recorded run. tables.py derives all states, and this script draws those that hold at one time.
//
// Times are microseconds since the run's start. A run's text enters the page only through `append`, `textContent` and
// `setAttribute`, so it is never parsed as HTML.

const SLOWDOWNS = [1, 3, 10, 30, 100, 300, 1000, 3000, 10000];
/** At the first speed, a typical message takes about this long on the screen. */
const FLIGHT_MS = 1000;
/** With "Skip waits", the time in which nothing happens takes this long, or as long as a typical message. */
const WAIT_MS = 600;
/** How far a lost message gets, as a share of its way. */
const DIES_AT = { dropped: 0.5, unavailable: 0.75 };
const FATES = {
  delivered: "delivered",
  dropped: "dropped by a fault",
  unavailable: "lost: the receiver was down, or failed the call",
  open: "still under way when the run ended",
};
/** These messages are drawn as dots, and can be hidden. The last two are no part of Raft. */
const ROUTINE = ["heartbeat", "hello", "report_hashes"];
const MEMBER_RADIUS = 45;
const TERM_COLOUR_COUNT = 7;
const EVENTS_BEFORE = 5;
const EVENTS_AFTER = 3;

// -- the run ----------------------------------------------------------------------------------------------------------

const byId = (id) => document.getElementById(id);
const rowsOf = (table) => table.rows.map((row) => Object.fromEntries(table.columns.map((name, i) => [name, row[i]])));

const run = JSON.parse(byId("data").textContent);
const members = run.members.map((member) => ({
  id: member.id,
  states: rowsOf(member.states),
  terms: rowsOf(member.terms),
  logs: rowsOf(member.logs),
}));
const messages = rowsOf(run.messages).map((message) => Object.assign(message, run.shapes[message.shape]));
const faults = rowsOf(run.faults);
const violations = rowsOf(run.violations);
const events = rowsOf(run.events);
const marks = timelineMarks();
const typicalFlight = median(messages.filter((each) => each.fate === "delivered").map((each) => each.end - each.at));

function median(times) {
  return times.toSorted((a, b) => a - b)[times.length >> 1] || 1000;
}

/** Returns how many of the rows, which are sorted by `at`, are not later than `time`. */
function countUntil(rows, time) {
  let [low, high] = [0, rows.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if (rows[middle].at <= time) low = middle + 1;
    else high = middle;
  }
  return low;
}

const latest = (rows, time) => rows[countUntil(rows, time) - 1];
const firstAfter = (rows, time) => rows[countUntil(rows, time)];

function memberAt(member, time) {
  const { term = null, leader = null, why = null } = latest(member.terms, time) ?? {};
  const state = latest(member.states, time)?.state ?? "not started";
  return { id: member.id, state: state.replace("_", "-"), term, leader, why, log: latest(member.logs, time) };
}

function termAt(log, index) {
  return run.logTerms[log.terms].findLast(([first]) => first <= index)?.[1];
}

function fieldsOf(message) {
  return Object.fromEntries(message.names.map((name, i) => [name, message.values[i]]));
}

function timelineMarks() {
  const begun = faults.filter((fault) => fault.at >= run.start);
  const ofFaults = [...Map.groupBy(begun, (fault) => fault.at)].map(([at, together]) => ({
    at,
    lane: "faults",
    text: together.map((fault) => fault.name).join("; "),
  }));
  const ofElections = rowsOf(run.elections).map(({ at, term, leaders }) => ({
    at,
    lane: "elections",
    label: term,
    isLost: leaders.length === 0,
    text: `Election of term ${term}, won by ${leaders.map((id) => `member ${id}`).join(" and ") || "nobody"}`,
  }));
  const ofViolations = violations.map(({ at, text }) => ({ at, lane: "violations", label: "!", text }));
  return [...ofFaults, ...ofElections, ...ofViolations].sort((a, b) => a.at - b.at);
}

// -- elements ---------------------------------------------------------------------------------------------------------

function setAttributes(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
}

function html(tag, attributes = {}, ...children) {
  const element = setAttributes(document.createElement(tag), attributes);
  element.append(...children);
  return element;
}

function svg(tag, attributes = {}, ...children) {
  const element = setAttributes(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes);
  element.append(...children);
  return element;
}

const drawnFrom = new Map();

/** Rebuilds an element's children, but only if `inputs` have changed. So most frames leave focus and selection alone. */
function update(id, inputs, children) {
  const key = JSON.stringify(inputs);
  if (drawnFrom.get(id) !== key) byId(id).replaceChildren(...children());
  drawnFrom.set(id, key);
}

/** Makes a shape select its subject. It reacts to the press, because a moving shape may be gone by the release. */
function selectable(element, subject) {
  element.addEventListener("pointerdown", () => select(subject));
  element.addEventListener("keydown", (event) => event.key === "Enter" && select(subject));
  return setAttributes(element, { tabindex: 0, role: "button" });
}

const seconds = (time) => `${(Math.floor(time) / 1e6).toFixed(6)} s`;
const roleClass = (state) => `role-${state.replaceAll(/[ _]/g, "-")}`;
const termClass = (term) => `term-${term % TERM_COLOUR_COUNT}`;

// -- the stage: members, links and messages ---------------------------------------------------------------------------

/** The centre of each member, by its number. */
const places = new Map();
const memberShapes = new Map();
const messageShapes = new Map();

/** Puts the members on an ellipse that fills the stage. A narrow stage is drawn larger, and scaled down. */
function layOutStage() {
  const stage = byId("stage");
  const scale = Math.max(1, Math.max(430, 70 * members.length) / (stage.clientWidth || 430));
  const [width, height] = [stage.clientWidth * scale, stage.clientHeight * scale];
  const angles = members.map((_, i) => (2 * Math.PI * i) / members.length - (members.length === 2 ? Math.PI / 2 : 0));
  const spread = (values, length) => {
    const [least, most] = [Math.min(...values), Math.max(...values)];
    const share = (value) => (most - least < 0.01 ? 0 : (value - least) / (most - least) - 0.5);
    return values.map((value) => share(value) * (length - 2 * MEMBER_RADIUS - 20));
  };
  const downwards = angles.map((angle) => -Math.cos(angle));
  const [xs, ys] = [spread(angles.map(Math.sin), Math.min(width, 1.35 * height)), spread(downwards, height)];
  for (const [i, member] of members.entries()) places.set(member.id, { x: xs[i], y: ys[i] });
  stage.setAttribute("viewBox", `${-width / 2} ${-height / 2} ${width} ${height}`);
}

/**
 * Returns the point at a share of the way from one member's rim to another's, `aside` to the right of the link.
 * At both ends of the way, a shape of this `width` stays clear of the member.
 */
function pointOnLink(src, dst, share, aside = 0, width = 0) {
  const [from, to] = [places.get(src), places.get(dst)];
  const length = Math.hypot(to.x - from.x, to.y - from.y) || 1;
  const [dx, dy] = [(to.x - from.x) / length, (to.y - from.y) / length];
  const margin = MEMBER_RADIUS + Math.min(width * (0.2 + 0.4 * Math.abs(dx)), (length - 2 * MEMBER_RADIUS) / 3);
  const along = margin + share * (length - 2 * margin);
  const degrees = (Math.atan2(dy, dx) * 180) / Math.PI;
  return { x: from.x + along * dx - aside * dy, y: from.y + along * dy + aside * dx, degrees };
}

const lineBetween = (from, to) => ({ x1: from.x, y1: from.y, x2: to.x, y2: to.y });
const movedTo = ({ x, y }) => `translate(${x} ${y})`;

function drawMembers(shown, violation) {
  for (const member of shown) {
    if (!memberShapes.has(member.id)) {
      const shape = selectable(svg("g", { id: `member-${member.id}` }), member.id);
      memberShapes.set(member.id, byId("members").appendChild(shape));
    }
    const isSelected = view.selected === member.id ? "selected" : "";
    const isAccused = violation?.members.includes(member.id) ? "accused" : "";
    setAttributes(memberShapes.get(member.id), {
      class: `member ${roleClass(member.state)} ${isSelected} ${isAccused}`,
      transform: movedTo(places.get(member.id)),
    });
    update(`member-${member.id}`, [member.state, member.term], () => [
      svg("circle", { class: "halo", r: MEMBER_RADIUS + 5 }),
      svg("circle", { class: "disc", r: MEMBER_RADIUS }),
      svg("text", { class: "name", y: -19 }, `member ${member.id}`),
      svg("text", { class: member.state.length > 9 ? "state long" : "state" }, member.state),
      svg("text", { class: "term", y: 19 }, member.term === null ? "" : `term ${member.term}`),
    ]);
  }
}

function drawLinks(inForce) {
  const cuts = inForce.flatMap((fault) => fault.cuts);
  const pairs = members.flatMap((one, i) => members.slice(i + 1).map((other) => [one.id, other.id]));
  update("links", [cuts, [...places]], () => pairs.map(([one, other]) => linkShape(one, other, cuts)));
}

function linkShape(one, other, cuts) {
  const cutsOf = (from, to) => cuts.filter(([src, dst]) => src === from && dst === to);
  const ways = [cutsOf(one, other), cutsOf(other, one)];
  const blocked = ways.flatMap((way) => way.filter(([, , isTotal]) => isTotal).slice(0, 1));
  let kind = ways.flat().length ? "partial" : "open";
  if (blocked.length === 2) kind = "total";
  // A bar near a sender stops all its messages. If the other direction works, an arrow runs into the bar.
  const bars = blocked.map(([src, dst]) => {
    const point = pointOnLink(src, dst, 0);
    const d = kind === "total" ? "M0 0h14m0 -6v12" : "M12 -5l7 5l-7 5zM22 -7v14";
    return svg("path", { d, transform: `${movedTo(point)} rotate(${point.degrees})` });
  });
  const line = svg("line", lineBetween(pointOnLink(one, other, 0), pointOnLink(one, other, 1)));
  return svg("g", { class: `link ${kind}`, "data-between": `${one} ${other}` }, line, ...bars);
}

/** Returns a message's caption, and the class that colours it. A message without a caption is drawn as a dot. */
function lookOf(message) {
  if (isRoutine(message)) return { caption: "", tone: "beat" };
  const isBallot = message.kind === "PreVote" || message.kind === "RequestVote";
  if (message.isReply) {
    if (message.accepted === null) return { caption: "reply", tone: "other" };
    if (!message.accepted) return { caption: isBallot ? "✕ no" : "✕ rejected", tone: "refused" };
    return isBallot ? { caption: "✓ yes", tone: "granted" } : { caption: "ok", tone: "append" };
  }
  const { entries, prev_log_index: before } = fieldsOf(message);
  switch (message.kind) {
    case "PreVote":
      return { caption: "pre-vote?", tone: "pre-vote" };
    case "RequestVote":
      return { caption: "vote?", tone: "vote" };
    case "AppendEntries":
      if (before === undefined) return { caption: "entries", tone: "append" };
      return { caption: entries === 1 ? `entry ${before + 1}` : `${entries} entries`, tone: "append" };
    default:
      return { caption: message.kind, tone: "other" };
  }
}

function messageShape(message) {
  const { caption, tone } = lookOf(message);
  const [width, height] = caption ? [6.4 * caption.length + 14, 20] : [11, 11];
  const classes = `${tone} ${message.isReply ? "reply" : "request"}`;
  const label = `${titleOf(message)} from ${message.src} to ${message.dst}`;
  const body = svg(
    "g",
    { class: `message ${classes}`, "aria-label": label },
    svg("circle", { class: "target", r: 14 }),
    svg("rect", { x: -width / 2, y: -height / 2, width, height, rx: height / 2 }),
    svg("text", {}, caption),
    svg("path", { class: "cross", d: `M${caption ? width / 2 + 2 : 0} 0m-6 -6l12 12m0 -12l-12 12` }),
  );
  const trail = svg("path", { class: `trail ${tone} ${message.estimated ? "estimated" : ""}` });
  byId("messages").append(selectable(body, message));
  byId("trails").append(trail);
  return { body, trail, width };
}

const titleOf = (message) => (message.isReply ? `Reply to ${message.kind}` : message.kind);
/** A rejection of a heartbeat is no routine: it makes the leader repair a log, or step down. */
const isRoutine = (message) => ROUTINE.includes(message.kind) && message.accepted !== 0;
const isShown = (message) => byId("heartbeats").checked || !isRoutine(message);

function drawMessages(time) {
  const inFlight = messages.filter((message) => message.at <= time && time < message.end && isShown(message));
  for (const message of new Set(messageShapes.keys()).difference(new Set(inFlight))) {
    messageShapes.get(message).body.remove();
    messageShapes.get(message).trail.remove();
    messageShapes.delete(message);
  }
  for (const message of inFlight) {
    if (!messageShapes.has(message)) messageShapes.set(message, messageShape(message));
    moveMessage(message, messageShapes.get(message), time);
  }
}

/** A lost message stops on its way and fades. One that never arrives waits half way. */
function moveMessage(message, { body, trail, width }, time) {
  const elapsed = time - message.at;
  const progress =
    message.fate === "open" ? Math.min(0.5, elapsed / typicalFlight) : elapsed / (message.end - message.at);
  const limit = DIES_AT[message.fate] ?? 1;
  const isDead = progress >= limit;
  // Messages keep to the right, so that the two directions do not hide each other.
  const point = pointOnLink(message.src, message.dst, Math.min(progress, limit), 9, width);
  const origin = pointOnLink(message.src, message.dst, 0, 9);
  const opacity = isDead ? 1 - (0.6 * (progress - limit)) / (1 - limit) : 1;
  setAttributes(body, { transform: movedTo(point), opacity });
  setAttributes(trail, { d: `M${origin.x} ${origin.y}L${point.x} ${point.y}`, opacity });
  body.classList.toggle("dead", isDead);
  body.classList.toggle("selected", view.selected === message);
}

// -- the logs ---------------------------------------------------------------------------------------------------------

const LOG = { left: 90, right: 52, top: 18, column: 28, row: 31 };

/**
 * Returns up to `count` log indexes to show, in order, with null for each gap between them.
 * They are those at and before the `anchors`, so that the end of a short log stays in view beside a long one.
 */
function chooseIndexes(anchors, count) {
  let chosen = [];
  for (let depth = 1; depth <= count; depth++) {
    const near = anchors.flatMap((anchor) => Array.from({ length: Math.min(depth, anchor) }, (_, i) => anchor - i));
    const indexes = [...new Set(near)].sort((a, b) => a - b);
    const withGaps = indexes.flatMap((index, i) => (index > (indexes[i - 1] ?? 0) + 1 ? [null, index] : [index]));
    if (withGaps.length > count && depth > 1) break;
    chosen = withGaps.slice(-count);
  }
  return chosen;
}

function entryState(log, index) {
  if (index < log.first) return "in-snapshot";
  if (index <= log.commit) return "committed";
  return index <= log.synced ? "synced" : "in-memory";
}

function drawLogs(shown, violation) {
  const width = byId("logs").clientWidth;
  byId("logs").setAttribute("height", LOG.top + LOG.row * shown.length);
  update("logs", [shown.map((member) => [member.state, member.log]), violation, width], () => {
    const anchors = [...shown.map((member) => member.log?.last ?? 0), violation?.index ?? 0];
    const digits = String(Math.max(...anchors)).length;
    const column = Math.max(LOG.column, 6.5 * digits + 6);
    const indexes = chooseIndexes(anchors, Math.max(1, Math.floor((width - LOG.left - LOG.right) / column)));
    const columns = indexes.map((index, i) => ({ index, x: LOG.left + i * column, width: column }));
    const commitX = Math.min(LOG.left + Math.max(columns.length, 8) * column + LOG.right, width);
    const heads = columns.map(({ index, x }) => svg("text", { class: "head", x: x + column / 2, y: 7 }, index ?? "…"));
    return [
      svg("text", { class: "head start", x: 0, y: 7 }, "index"),
      svg("text", { class: "head end", x: commitX, y: 7 }, "commit"),
      ...heads,
      ...shown.map((member, i) => logShape(member, LOG.top + LOG.row * (i + 0.5), columns, commitX, violation)),
    ];
  });
}

function logShape({ id, state, log }, y, columns, commitX, violation) {
  const shape = svg(
    "g",
    { class: "log", "data-member": id, transform: movedTo({ x: 0, y }) },
    svg("circle", { class: `dot ${roleClass(state)}`, cx: 6, r: 5 }),
    svg("text", { class: "start", x: 17 }, `member ${id}`),
  );
  if (!log?.last)
    shape.append(svg("text", { class: "head start", x: LOG.left + 4 }, log ? "empty" : "not recorded yet"));
  if (!log) return shape;
  const disputed = violation?.members.includes(id) ? violation.index : null;
  for (const column of columns.filter(({ index }) => index !== null && index <= log.last)) {
    shape.append(entryShape(log, column, column.index === disputed));
  }
  const committed = columns.find(({ index }) => index === log.commit);
  if (committed) shape.append(svg("path", { class: "commit-bar", d: `M${committed.x + committed.width} -13v26` }));
  shape.append(svg("text", { class: "commit end", x: commitX }, log.commit));
  return shape;
}

function entryShape(log, { index, x, width }, isDisputed) {
  const term = index < log.first ? undefined : termAt(log, index);
  const classes = `entry ${entryState(log, index)} ${term === undefined ? "" : termClass(term)}`;
  return svg(
    "g",
    { class: isDisputed ? `${classes} accused` : classes, "data-index": index },
    svg("rect", { x: x + 2.5, y: -11.5, width: width - 5, height: 23, rx: 4 }),
    svg("text", { x: x + width / 2 }, term ?? ""),
  );
}

// -- the texts --------------------------------------------------------------------------------------------------------

function drawEvents(time) {
  const count = countUntil(events, time);
  const length = EVENTS_BEFORE + EVENTS_AFTER;
  const first = Math.max(0, Math.min(count - EVENTS_BEFORE, events.length - length));
  const tense = (event) => {
    if (event.at > time) return "future";
    return event.at === events[count - 1].at ? "latest" : "past";
  };
  update("caption", count, () => [events[count - 1]?.text ?? ""]);
  update("events", count, () =>
    events.slice(first, first + length).map((event) => {
      const parts = [html("time", {}, seconds(event.at)), html("span", {}, event.text)];
      const button = html("button", { type: "button", class: `${tense(event)} topic-${event.topic}` }, ...parts);
      button.addEventListener("click", () => jump(event.at));
      return html("li", {}, button);
    }),
  );
}

function describeMember({ id, state, term, leader, why, log }) {
  const isAbsent = state === "down" || state === "paused";
  const fields = { state, [isAbsent ? "last recorded term" : "term"]: term };
  if (!isAbsent) Object.assign(fields, { "its leader": leader ?? "none known", "last change": why });
  if (log) {
    Object.assign(fields, {
      "last log index": log.last,
      "last log term": log.last >= log.first ? termAt(log, log.last) : null,
      "on disk up to": log.synced,
      "commit index": log.commit,
      "snapshot up to": log.first - 1 || null,
    });
  }
  return [`Member ${id}`, fields];
}

function describeMessage(message) {
  const about = message.estimated ? " (estimated)" : "";
  const fields = {
    ...fieldsOf(message),
    sent: seconds(message.at) + (message.isReply ? about : ""),
    arrives: message.fate === "delivered" ? seconds(message.end) + about : null,
    outcome: FATES[message.fate],
  };
  return [`${titleOf(message)}, ${message.src} → ${message.dst}`, fields];
}

function drawDetails(shown) {
  byId("details").hidden = view.selected === null;
  if (view.selected === null) return;
  const member = shown.find(({ id }) => id === view.selected);
  const [title, fields] = member ? describeMember(member) : describeMessage(view.selected);
  const known = Object.entries(fields).filter(([, value]) => value !== null && value !== undefined);
  byId("details-title").textContent = title;
  update("fields", known, () =>
    known.map(([name, value]) => html("div", {}, html("dt", {}, name), html("dd", {}, value))),
  );
}

/** The banner names the latest violation, or else the first that is to come. */
const bannerViolation = (time) => latest(violations, time) ?? violations[0];

function drawViolation(time) {
  const violation = bannerViolation(time);
  if (!violation) return;
  byId("violation").hidden = false;
  byId("violation").classList.toggle("future", violation.at > time);
  byId("violation").textContent = violation.text;
}

// -- the timeline -----------------------------------------------------------------------------------------------------

const shareOf = (time) => (Math.min(Math.max(time, run.start), run.end) - run.start) / (run.end - run.start || 1);
const percentOf = (time) => `${100 * shareOf(time)}%`;

function bar(start, end, attributes) {
  return html("i", { ...attributes, style: `left: ${percentOf(start)}; right: ${100 - 100 * shareOf(end)}%` });
}

function markButton({ at, lane, label = "", isLost, text }) {
  const title = `${seconds(at)}: ${text}`;
  const attributes = { type: "button", class: `mark ${lane} ${isLost ? "lost" : ""}`, title, "aria-label": title };
  const button = html("button", { ...attributes, style: `left: ${percentOf(at)}` }, label);
  button.addEventListener("click", () => jump(at));
  return button;
}

function buildTimeline() {
  const addLane = (name, kind, children) =>
    byId("lanes").append(html("span", { class: kind }, name), html("div", { class: kind }, ...children));
  for (const name of ["violations", "faults", "elections"]) {
    const bars = name === "faults" ? faults.map((fault) => bar(fault.at, fault.end, { class: "in-force" })) : [];
    const children = [...bars, ...marks.filter((mark) => mark.lane === name).map(markButton)];
    if (children.length) addLane(name, "marks", children);
  }
  for (const { id, states } of members) {
    const bars = states.map(({ at, state }, i) => bar(at, states[i + 1]?.at ?? run.end, { class: roleClass(state) }));
    addLane(`member ${id}`, "roles", bars);
  }
  setAttributes(byId("slider"), { min: run.start, max: run.end });
}

function drawTicks() {
  const least = (run.end - run.start) / Math.max(2, byId("ticks").clientWidth / 70) || 1;
  const power = 10 ** Math.floor(Math.log10(least));
  const step = [1, 2, 5, 10].map((factor) => factor * power).find((each) => each >= least);
  const ticks = [];
  for (let time = Math.ceil(run.start / step) * step; time <= run.end; time += step) {
    ticks.push(html("span", { style: `left: ${percentOf(time)}` }, `${time / 1e6} s`));
  }
  byId("ticks").replaceChildren(...ticks);
}

// -- playback ---------------------------------------------------------------------------------------------------------

const view = {
  time: run.opening,
  /** A member's number, a message, or null. */
  selected: null,
  /** The request for the next frame; null while the page is paused. */
  frame: null,
  /** The times at which something happens that the page shows. */
  moments: [],
};

function draw() {
  const time = view.time;
  const shown = members.map((member) => memberAt(member, time));
  const inForce = faults.filter((fault) => fault.at <= time && time < fault.end);
  const names = inForce.map((fault) => fault.name);
  drawMembers(shown, latest(violations, time));
  drawLinks(inForce);
  drawMessages(time);
  drawLogs(shown, latest(violations, time));
  drawEvents(time);
  drawDetails(shown);
  drawViolation(time);
  update("faults", names, () => names.map((name) => html("li", {}, name)));
  update("play", view.frame === null, () => [view.frame === null ? "Play" : "Pause"]);
  byId("clock").textContent = seconds(time);
  byId("playhead").style.left = percentOf(time);
  byId("slider").value = Math.floor(time);
  byId("slider").setAttribute("aria-valuetext", seconds(time));
}

function findMoments() {
  const ends = messages.filter(isShown).flatMap((message) => [{ at: message.at }, { at: message.end }]);
  view.moments = [{ at: run.start }, ...events, ...ends, { at: run.end }].sort((a, b) => a.at - b.at);
}

/** Returns the run's time after `ms` of playing. Each stretch between two moments has its own rate. */
function advance(time, ms) {
  const rate = 1000 / Number(byId("speed").value);
  if (!byId("skip").checked) return Math.min(time + ms * rate, run.end);
  const longestMs = Math.max(WAIT_MS, typicalFlight / rate);
  while (time < run.end) {
    const [from, to] = [latest(view.moments, time).at, firstAfter(view.moments, time).at];
    const rateHere = Math.max(rate, (to - from) / longestMs);
    if (time + ms * rateHere < to) return time + ms * rateHere;
    ms -= (to - time) / rateHere;
    time = to;
  }
  return run.end;
}

function play() {
  if (view.time >= run.end) view.time = run.start;
  let before = null;
  const step = (now) => {
    // A hidden tab gets no frames, and must not leap ahead when it is shown again.
    view.time = advance(view.time, Math.min(now - (before ?? now), 100));
    before = now;
    view.frame = view.time < run.end ? requestAnimationFrame(step) : null;
    draw();
  };
  view.frame = requestAnimationFrame(step);
  draw();
}

/** Pauses at this time, or at the nearest that the page has. */
function jump(time) {
  cancelAnimationFrame(view.frame);
  view.frame = null;
  view.time = Math.min(Math.max(Math.floor(time), run.start), run.end);
  draw();
}

function select(subject) {
  view.selected = subject;
  if (subject === null) return draw();
  jump(view.time);
  byId("details").scrollIntoView({ block: "nearest" });
}

const togglePlay = () => (view.frame === null ? play() : jump(view.time));
const stepForward = (rows) => jump(firstAfter(rows, view.time)?.at ?? run.end);
const stepBack = (rows) => jump(latest(rows, Math.ceil(view.time) - 1)?.at ?? run.start);

function changeSpeed(steps) {
  const speed = byId("speed");
  speed.selectedIndex = Math.min(Math.max(speed.selectedIndex - steps, 0), SLOWDOWNS.length - 1);
}

const KEYS = {
  " ": togglePlay,
  ArrowRight: (event) => stepForward(event.shiftKey ? marks : events),
  ArrowLeft: (event) => stepBack(event.shiftKey ? marks : events),
  Home: () => jump(run.start),
  End: () => jump(run.end),
  "+": () => changeSpeed(1),
  "=": () => changeSpeed(1),
  "-": () => changeSpeed(-1),
  h: () => byId("heartbeats").click(),
  s: () => byId("skip").click(),
  Escape: () => select(null),
};

function onKey(event) {
  const action = KEYS[event.key] ?? KEYS[event.key.toLowerCase()];
  const isTicking = event.key === " " && event.target.type === "checkbox";
  if (!action || isTicking || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  action(event);
}

function buildControls() {
  const misfit = (slowdown) => Math.abs(Math.log((typicalFlight * slowdown) / 1000 / FLIGHT_MS));
  const name = (slowdown) => (slowdown === 1 ? "real time" : `${slowdown.toLocaleString("en")}× slower`);
  byId("speed").append(...SLOWDOWNS.map((slowdown) => html("option", { value: slowdown }, name(slowdown))));
  byId("speed").value = SLOWDOWNS.toSorted((a, b) => misfit(a) - misfit(b))[0];

  byId("play").addEventListener("click", togglePlay);
  byId("next").addEventListener("click", () => stepForward(events));
  byId("previous").addEventListener("click", () => stepBack(events));
  byId("slider").addEventListener("input", (event) => jump(Number(event.target.value)));
  byId("close").addEventListener("click", () => select(null));
  byId("violation").addEventListener("click", () => jump(bannerViolation(view.time).at));
  byId("heartbeats").addEventListener("change", () => {
    findMoments();
    draw();
  });
  for (const label of byId("options").querySelectorAll("label")) {
    // After a click on a box, the space bar should still play, and not tick the box again.
    label.addEventListener("pointerup", () => setTimeout(() => label.control.blur()));
  }
  document.addEventListener("keydown", onKey);
}

/** Leaves out of the legends what the page never draws. */
function trimLegends() {
  const cuts = faults.flatMap((fault) => fault.cuts);
  const isTwoWay = (fault, [src, dst]) =>
    fault.cuts.some(([from, to, isTotal]) => isTotal && from === dst && to === src);
  const isDrawn = {
    "has-loss": messages.some((message) => message.fate in DIES_AT),
    "has-estimate": messages.some((message) => message.estimated),
    "has-cut": cuts.some(([, , isTotal]) => isTotal),
    "has-partial-cut": faults.some((fault) => fault.cuts.some((cut) => !isTwoWay(fault, cut))),
    "has-snapshot": members.some((member) => member.logs.some((log) => log.first > 1)),
  };
  for (const [id, is] of Object.entries(isDrawn)) byId(id).hidden = !is;
}

function resize() {
  layOutStage();
  drawTicks();
  draw();
}

document.title = `Replay of ${run.title}`;
byId("title").textContent = document.title;
byId("subtitle").textContent = run.subtitle;
byId("notices").append(...run.notices.map((notice) => html("li", {}, notice)));
trimLegends();
buildControls();
buildTimeline();
findMoments();
resize();
new ResizeObserver(resize).observe(byId("stage"));
