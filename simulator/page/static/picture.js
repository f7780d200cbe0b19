new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
// src/picture/record.ts
var e = 1e4, t = /* @__PURE__ */ function(e) {
	return e[e.Follower = 0] = "Follower", e[e.Candidate = 1] = "Candidate", e[e.Leader = 2] = "Leader", e;
}({}), n = /* @__PURE__ */ function(e) {
	return e[e.Down = 0] = "Down", e[e.Runs = 1] = "Runs", e[e.Paused = 2] = "Paused", e;
}({}), r = /* @__PURE__ */ function(e) {
	return e[e.Vote = 0] = "Vote", e[e.Append = 1] = "Append", e[e.Snapshot = 2] = "Snapshot", e;
}({}), i = /* @__PURE__ */ function(e) {
	return e[e.Silence = 0] = "Silence", e[e.Answered = 1] = "Answered", e[e.Granted = 2] = "Granted", e[e.Refused = 3] = "Refused", e;
}({}), a = /* @__PURE__ */ function(e) {
	return e[e.None = 0] = "None", e[e.Contradicts = 1] = "Contradicts", e[e.WithoutPlace = 2] = "WithoutPlace", e;
}({}), 
// src/picture/model.ts
o = (t) => (Math.round(t * 1e3 / e) / 1e3).toFixed(3), s = (e) => `${o(e)} s`;
function c(e, t) {
	let n = t.map((t) => e.servers[t]), r = n.map((e) => e.replace(/^server /, "")), i = r.length < 2 ? r[0] ?? "" : `${r.slice(0, -1).join(", ")} and ${r[r.length - 1]}`;
	return !n.length || n[0] === r[0] ? i : `${n.length > 1 ? "servers" : "server"} ${i}`;
}
var l = (t) => Math.max(Math.round(t.seconds * e), 1, ...t.findings.map((e) => e.at ?? 0));
function u(e, t) {
	let n = new Set(t.roles.map(([, e]) => e)), r = new Intl.Collator("en", { numeric: !0 });
	return [...n].sort((t, n) => r.compare(e.servers[t], e.servers[n]));
}
function d(e, t) {
	let n = l(e), r = [], i = /* @__PURE__ */ new Map(), a = e.servers.map((e, t) => [
		n,
		t,
		null
	]);
	for (let [n, o, s] of [...e.ups, ...a]) {
		let e = i.get(o);
		e && e[1] === t && n > e[0] && r.push({
			server: o,
			from: e[0],
			to: n
		}), i.set(o, [n, s]);
	}
	return r;
}
function f(e) {
	let n = e.filter((e) => e.role === t.Leader), r = [];
	return n.forEach((e, t) => {
		for (let i of n.slice(t + 1)) {
			let [t, n] = [Math.max(e.from, i.from), Math.min(e.to, i.to)];
			e.server !== i.server && t < n && r.push({
				from: t,
				to: n,
				servers: [e.server, i.server],
				terms: [e.term, i.term]
			});
		}
	}), r;
}
var p = (e, t) => {
	let n = /* @__PURE__ */ new Map();
	for (let [r, i, a] of e.ups) r <= t && n.set(i, a);
	return n;
}, m = (e, t) => e.cuts.findLast(([e]) => e <= t)?.[1] ?? [];
function h(e, t) {
	let n = /* @__PURE__ */ new Set(), r = m(e, t);
	for (let e = 0; e < r.length; e += 2) n.add(`${r[e]}>${r[e + 1]}`);
	return (e, t) => n.has(`${e}>${t}`);
}
function g(e, t, n) {
	let r = h(e, n), i = function(e, t) {
		let n = [];
		for (let r of e) {
			let e = n.find((e) => !t(e[0], r) && !t(r, e[0]));
			e ? e.push(r) : n.push([r]);
		}
		let r = new Map(n.flatMap((e, t) => e.map((e) => [e, t])));
		return e.every((n) => e.every((e) => n === e || t(n, e) === (r.get(n) !== r.get(e)))) ? n : null;
	}(t, r);
	if (i?.length === 1) return "the network is fully connected";
	if (i) {
		let t = i.filter((e) => e.length === 1).flat(), n = i.filter((e) => e.length > 1);
		return n.length === 1 ? `${c(e, t)} ${t.length > 1 ? "are each" : "is"} partitioned from the others` : n.length ? `the network is split into ${i.length} partitions: ${i.map((t) => t.map((t) => c(e, [t]).replace(/^server /, "")).join(" ")).join(" | ")}` : "all servers are isolated";
	}
	let a = t.flatMap((n) => {
		let i = t.filter((e) => e !== n && r(e, n));
		return i.length ? [`${c(e, [n])} cannot receive from ${c(e, i).replace(/^servers? /, "")}`] : [];
	});
	return a.slice(0, 3).join("; ") + (a.length > 3 ? " ..." : "");
}
function _(e, t, n) {
	let r = l(e), i = [];
	return e.cuts.forEach(([a], o) => {
		let s = h(e, a), c = n.filter((e) => e !== t && (s(t, e) || s(e, t))), l = e.cuts[o + 1]?.[0] ?? r, u = i.at(-1);
		u && u.to === a && u.others.join() === c.join() ? u.to = l : c.length && l > a && i.push({
			from: a,
			to: l,
			others: c
		});
	}), i;
}
var v = (e, t) => e === t ? `index ${e}` : `indexes ${e} to ${t}`;
function y(e, t) {
	let n = t.filter((e, t) => t % 2 == 1).map((t) => e.texts[t] ?? "").filter((e) => e && e !== "·");
	return n.length ? n.length > 3 ? `${n.slice(0, 2).join(", ")} and ${n.length - 2} more` : n.join(", ") : t.length === 2 ? "an entry" : `${t.length / 2} entries`;
}
var b = 8, x = 62, S = 32, C = 46, w = 6.4, T = 21, E = 12, ee = 160, te = 80, ne = 22, D = (e) => e > 0 ? `t${(e - 1) % b}` : "tz", O = (e) => e < 640 ? 34 : 88, k = (e) => e.replace(/[&<>"]/g, (e) => ({
	"&": "&amp;",
	"<": "&lt;",
	">": "&gt;",
	"\"": "&quot;"
})[e]), A = (e) => e.replace(/^server /, "S"), j = (e) => String(Math.round(e * 10) / 10);
function M(e) {
	let t = O(e.width), n = e.width - t - 10;
	return (r) => t + (r - e.from) / (e.to - e.from) * n;
}
var N = (e, t) => {
	let n = O(e.width);
	return e.from + (t - n) / (e.width - n - 10) * (e.to - e.from);
}, re = "<defs>\n<pattern id=\"cut\" width=\"7\" height=\"7\" patternUnits=\"userSpaceOnUse\" patternTransform=\"rotate(45)\"><rect class=\"cut-under\" width=\"7\" height=\"7\"/><rect class=\"cut-over\" width=\"3.5\" height=\"7\"/></pattern>\n<pattern id=\"ask\" width=\"9\" height=\"9\" patternUnits=\"userSpaceOnUse\" patternTransform=\"rotate(45)\"><rect class=\"ask-over\" width=\"4\" height=\"9\"/></pattern>\n<marker id=\"tip\" viewBox=\"0 0 8 8\" refX=\"7\" refY=\"4\" markerWidth=\"7\" markerHeight=\"7\" orient=\"auto-start-reverse\"><path class=\"tip\" d=\"M0 0 8 4 0 8z\"/></marker>\n<marker id=\"tip-lost\" viewBox=\"0 0 8 8\" refX=\"7\" refY=\"4\" markerWidth=\"7\" markerHeight=\"7\" orient=\"auto-start-reverse\"><path class=\"tip-lost\" d=\"M0 0 8 4 0 8z\"/></marker>\n<marker id=\"tip-thin\" viewBox=\"0 0 8 8\" refX=\"7\" refY=\"4\" markerWidth=\"6\" markerHeight=\"6\" orient=\"auto-start-reverse\"><path class=\"tip-thin\" d=\"M0 1 8 4 0 7z\"/></marker>\n</defs>";
function ie({ group: t }, n, a) {
	let o = M(n), s = t.messages.filter(([e, t]) => e <= n.to && Math.max(e, t) >= n.from), c = s.filter((e) => e[2] !== r.Vote), l = s.filter((e) => e[2] === r.Vote), u = l.length > te;
	return [...c.length <= ee ? c : [], ...l.filter((e) => !u || e[6] !== i.Silence)].flatMap(([t, s, c, l, u, d, f]) => {
		let [p, m] = [a.get(l), a.get(u)];
		if (p === void 0 || m === void 0 || t < n.from) return [];
		let h = f === i.Silence, g = h ? t + e / 200 : t + (s - t) / 2, [_, v] = p < m ? [p + S, m] : [p, m + S], [y, b] = [o(t), Math.min(o(g), o(t) + 26)], x = c === r.Vote ? "vote" : "append", C = [
			"no response",
			"replied",
			"granted",
			"rejected"
		][f], w = [
			"RequestVote",
			"AppendEntries or heartbeat",
			"InstallSnapshot"
		][c];
		return [`<line class="${x} ${h ? "lost" : C}" x1="${j(y)}" y1="${_}" x2="${j(b)}" y2="${v}" marker-end="url(#tip${c === r.Vote ? h ? "-lost" : "" : "-thin"})"><title>${w} in term ${d}: ${C}</title></line>`];
	});
}
function ae({ group: e }, t, n) {
	let r = M(t), i = /* @__PURE__ */ new Map(), a = [];
	for (let [o, s, c] of e.applied) {
		let e = n.get(s);
		if (e === void 0 || c === 0 || o < t.from || o > t.to) continue;
		let l = r(o), u = i.get(s);
		if (u && l - u.x < ne) {
			u.index = c;
			continue;
		}
		let d = {
			x: l,
			y: e + S - 1,
			index: c
		};
		i.set(s, d), a.push(d);
	}
	return a.map(({ x: e, y: t, index: n }) => {
		let r = 3.5 + 2.9 * String(n).length;
		return `<g class="applied"><title>applied up to index ${n}</title><rect x="${j(e - r)}" y="${t - 6.5}" width="${j(2 * r)}" height="13" rx="6.5"/><text x="${j(e)}" y="${t + 3.2}">${n}</text></g>`;
	});
}
function oe({ run: e, end: t }, n, r) {
	let i = M(n), o = e.spans.filter(([, , e, r]) => e <= n.to && (r < 0 ? t : r) >= n.from);
	if (!o.length) return {
		svg: "",
		height: 0
	};
	let s = O(n.width), c = new Set(e.spans.filter((e) => e[4] !== a.None).map(([e]) => e)), l = [...new Set(o.map(([e]) => e))].sort((e, t) => Number(c.has(t)) - Number(c.has(e)) || e.localeCompare(t, "en", { numeric: !0 })), u = l.slice(0, Math.max(E, c.size)), d = new Map(u.map((e, t) => [e, r + 8 + t * T])), f = u.map((e) => `<text class="client" x="${s < 60 ? 4 : 8}" y="${d.get(e) + 12}">${k(s < 60 ? e.replace(/^(clerk|client) /, "c") : e)}</text>`);
	for (let [e, r, a, c, l] of o) {
		let o = d.get(e);
		if (o === void 0) continue;
		let u = Math.max(i(a), s), p = Math.max(Math.min(i(c < 0 ? t : c), n.width - 10) - u, 2), m = [
			"",
			" contradicts",
			" without-place"
		][l], h = Math.floor((p - 6) / 5.9), g = h >= r.length ? r : h > 5 ? `${r.slice(0, h - 1)}…` : "";
		f.push(`<g class="span${m}${c < 0 ? " open" : ""}"><title>${k(`${e}: ${r}${c < 0 ? " (no response)" : ""}`)}</title><rect x="${j(u)}" y="${o}" width="${j(p)}" height="16" rx="2"/>${g && `<text x="${j(u + 4)}" y="${o + 11.5}">${k(g)}</text>`}</g>`);
	}
	let p = l.length - u.length;
	return p && f.push(`<text class="client" x="${s}" y="${r + 18 + u.length * T}">and ${p} more clients</text>`), {
		svg: f.join(""),
		height: 12 + (u.length + Number(p > 0)) * T
	};
}
function se({ bands: e, members: t, run: n, end: r }, i) {
	let a = M({
		from: 0,
		to: r,
		width: i
	}), o = t.length > 5 ? 4 : 6, s = e.map(({ server: e, from: n, to: r, role: i, term: s }) => {
		let c = 3 + t.indexOf(e) * (o + 1);
		return `<rect class="band ${[
			"follower",
			"candidate",
			"leader"
		][i]} ${D(s)}" x="${j(a(n))}" y="${c}" width="${j(Math.max(a(r) - a(n), .6))}" height="${o}"/>`;
	}), c = 6 + t.length * (o + 1), l = n.findings.flatMap((e) => e.at === null ? [] : [`<line class="rule" x1="${j(a(e.at))}" x2="${j(a(e.at))}" y1="0" y2="${c}"/>`]);
	return {
		svg: s.join("") + l.join(""),
		height: c
	};
}
function ce({ run: t, group: a, members: o, bands: s }, c) {
	let l = h(t, c), u = p(t, c), d = o.length > 5 ? 82 : 74, f = new Map(o.map((e, t) => {
		let n = 2 * Math.PI * t / o.length - Math.PI / 2;
		return [e, [120 + d * Math.cos(n), 108 + d * Math.sin(n)]];
	})), m = (e) => u.get(e) === n.Down, g = [];
	o.forEach((e, t) => {
		for (let n of o.slice(t + 1)) {
			if (m(e) || m(n)) continue;
			let [t, r] = [!l(e, n), !l(n, e)];
			if (!t && !r) continue;
			let [i, a] = t ? [e, n] : [n, e], [[o, s], [c, u]] = [f.get(i), f.get(a)], d = t && r ? [c, u] : [o + (c - o) * .78, s + (u - s) * .78];
			g.push(`<line class="hears${t && r ? "" : " one-way"}" x1="${j(o)}" y1="${j(s)}" x2="${j(d[0])}" y2="${j(d[1])}"${t && r ? "" : " marker-end=\"url(#tip)\""}/>`);
		}
	});
	for (let [t, n, o, s, l, u, d] of a.messages) {
		let a = n < 0 || d === i.Silence ? t + e / 100 : n;
		if (t > c || a < c || !f.has(s) || !f.has(l)) continue;
		let p = Math.min(2 * ((c - t) / Math.max(a - t, 1)), 1) * .5 + .22, [[m, h], [_, v]] = [f.get(s), f.get(l)];
		g.push(`<circle class="flying ${o === r.Vote ? "asking" : ""} ${D(u)}" cx="${j(m + (_ - m) * p)}" cy="${j(h + (v - h) * p)}" r="4.5"/>`);
	}
	for (let e of o) {
		let [n, r] = f.get(e), i = s.find((t) => t.server === e && t.from <= c && c < t.to) ?? s.findLast((t) => t.server === e && t.from <= c), a = m(e) ? "down" : [
			"follower",
			"candidate",
			"leader"
		][i?.role ?? 0], o = A(t.servers[e]);
		g.push(`<g class="node ${a} ${D(i?.term ?? 0)}">${a === "leader" ? `<circle class="halo" cx="${j(n)}" cy="${j(r)}" r="24"/>` : ""}<circle cx="${j(n)}" cy="${j(r)}" r="19"/>${a === "candidate" ? `<circle fill="url(#ask)" cx="${j(n)}" cy="${j(r)}" r="19"/>` : ""}<text x="${j(n)}" y="${j(r + 1)}">${k(o)}</text><text class="term" x="${j(n)}" y="${j(r + 11.5)}">${m(e) ? "down" : `t${i?.term ?? 0}`}</text></g>`);
	}
	return g.join("");
}
// src/picture/main.ts
var le = 12, ue = 900, de = 60, et = 40, P = JSON.parse(document.getElementById("record").textContent), F = document.getElementById("picture"), I = (e) => k(e);
F.innerHTML = `
<header><h1>${I(P.about.title)}</h1><p class="soft">seed <span class="mono">${I(P.about.seed)}</span></p></header>
${P.findings.length ? P.findings.map((e, t) => `<section class="finding">
      <p class="what">${e.at === null ? "" : `<button class="jump" data-at="${e.at}">${s(e.at)}</button> `}${t && e.at !== null ? "Earlier cause: " : ""}${I(e.text)}</p>
      ${e.hint ? `<p class="hint">${I(e.hint[0].toUpperCase() + e.hint.slice(1))}. <span class="source">${I(e.source)}</span></p>` : ""}
    </section>`).join("") : "<section class=\"finding right\"><p class=\"what\">No violations were found in this run.</p></section>"}
<section class="panel timeline" aria-label="Timeline">
  <svg class="strip" role="img" aria-label="Overview of the run; click to jump to a time"></svg>
  <svg class="lanes" role="img" aria-label="Role of each server over time"></svg>
  <div class="bar">
    <span class="buttons">
      <button data-go="first" title="First event (Home)" aria-label="First event">⇤</button>
      <button data-go="back" title="Previous event (left arrow)" aria-label="Previous event">←</button>
      <button data-go="play" class="wide" title="Play or pause (space)">Play</button>
      <button data-go="on" title="Next event (right arrow)" aria-label="Next event">→</button>
      <button data-go="last" title="Last event (End)" aria-label="Last event">⇥</button>
      <button data-go="in" title="Zoom in (+)" aria-label="Zoom in">+</button>
      <button data-go="out" title="Zoom out (-)" aria-label="Zoom out">−</button>
      <button data-go="all" class="wide" title="Show the whole run (0)">All</button>
    </span>
    ${P.groups.filter((e) => e.roles.length).length > 1 ? `<label class="groups">Group <select>${P.groups.filter((e) => e.roles.length).map((e) => `<option>${I(e.name)}</option>`).join("")}</select></label>` : ""}
    <p class="now" aria-live="polite"></p>
  </div>
</section>
<div class="below">
  <section class="panel"><h2>Network</h2><svg class="ring" viewBox="0 0 240 222" role="img" aria-label="Network connectivity"></svg><p class="sides soft"></p></section>
  <section class="panel logs"><h2>Raft logs <span class="soft when"></span></h2><div class="scroll" tabindex="0" role="region" aria-label="Raft logs"></div><p class="soft small key">Each box is a log entry, colored by term, with the term above the command. <b class="framed">Outlined</b> entries are known to be committed and have been applied on that server.</p></section>
  <section class="panel story"><h2>Events</h2><ol tabindex="0" aria-label="Events"></ol></section>
</div>
<details class="panel"><summary>How to read this page</summary>
<p>Each server has a lane, and each term has a color. A band is solid for a leader, pale for a follower, striped for a candidate and dark while the server is down. Stripes below a lane show when the server was partitioned and from which peers. Thick arrows are vote requests, drawn red and dashed if there was no response. Thin arrows carry entries and heartbeats. A numbered dot shows the last applied index. The red line marks the violation.</p>
<p>Use the left and right arrow keys to step through events, and hold Shift to step through major events only. Press Space to play or pause, + and − to zoom, and 0 to show the whole run. Click a lane to jump to that time.</p>
</details>
<footer class="soft small">To replay this run: <code>${I(P.about.again)}</code></footer>`;
var L = (e) => F.querySelector(e), R = {
	strip: L(".strip"),
	lanes: L(".lanes"),
	ring: L(".ring")
}, z, B, V, H, U;
function W(a) {
	z = (
	// src/picture/draw.ts
	function(e, a) {
		return {
			run: e,
			group: a,
			members: u(e, a),
			bands: function(e, r) {
				let i = l(e), a = d(e, n.Down), o = [];
				for (let n of u(e, r)) {
					let e = r.roles.filter((e) => e[1] === n), s = a.filter((e) => e.server === n);
					e.forEach(([r, , a, c], l) => {
						let [u, d] = [r, e[l + 1]?.[0] ?? i];
						for (let e of s) e.to <= u || e.from >= d || (e.from > u && o.push({
							server: n,
							from: u,
							to: e.from,
							role: a,
							term: c
						}), u = e.to, a = t.Follower);
						d > u && o.push({
							server: n,
							from: u,
							to: d,
							role: a,
							term: c
						});
					});
				}
				return o;
			}(e, a),
			moments: function(e, a) {
				let o = u(e, a), s = new Set(o), d = [], f = (e, t, n, r) => void d.push({
					at: e,
					text: t,
					servers: n,
					great: r
				}), p = /* @__PURE__ */ new Map();
				for (let [n, o, s, l] of a.roles) {
					let [u, d] = p.get(o) ?? [t.Follower, 0];
					p.set(o, [s, l]);
					let m = c(e, [o]);
					if (s === t.Leader) {
						let t = a.messages.filter((e) => e[2] === r.Vote && e[3] === o && e[5] === l && e[6] === i.Granted);
						f(n, `${m} becomes leader in term ${l}${t.length ? `, with votes from ${c(e, t.map((e) => e[4])).replace(/^servers? /, "")}` : ""}`, [o], !0);
					} else s === t.Candidate ? f(n, `${m} requests votes in term ${l}`, [o], !1) : u === t.Leader && f(n, `${m} steps down${l > d ? ` after seeing term ${l}` : ""}`, [o], !0);
				}
				let m = /* @__PURE__ */ new Map();
				for (let [t, r, i] of e.ups) {
					let a = m.get(r);
					if (m.set(r, i), !s.has(r) || a === void 0) continue;
					let o = i === n.Down ? "goes down" : i === n.Paused ? "is paused" : a === n.Paused ? "resumes" : "restarts from its persisted state";
					f(t, `${c(e, [r])} ${o}`, [r], !0);
				}
				let h = "the network is fully connected";
				for (let [t] of e.cuts) {
					let n = g(e, o, t);
					n !== h && f(t, n, [], !0), h = n;
				}
				let _ = /* @__PURE__ */ new Map();
				for (let [n, r, i, o, s] of a.logs) {
					let l = _.get(r) ?? {
						base: 0,
						terms: []
					}, u = l.base + l.terms.length, d = c(e, [r]);
					o <= u && o > i && f(n, `${d} truncates ${v(o, u)}${s.length ? " to match the leader’s log" : ""}`, [r], !0);
					let p = o + s.length / 2 - 1;
					if (s.length) {
						let i = s[s.length - 2];
						f(n, a.roles.findLast((e) => e[0] <= n && e[1] === r)?.[2] === t.Leader ? `${d} appends ${y(e, s)} at ${v(o, p)}` : `${d} stores ${v(o, p)} from term ${i}`, [r], !1);
					}
					let m = l.terms.slice(Math.max(i - l.base, 0), Math.max(o - l.base - 1, 0));
					_.set(r, {
						base: i,
						terms: [...m, ...s.filter((e, t) => t % 2 == 0)]
					});
				}
				let b = 0;
				for (let [t, n, r] of a.applied) r <= b || (f(t, `${v(b + 1, r)} committed: ${c(e, [n])} applies it first`.replace(/(indexes [^:]*): (.*) it /, "$1: $2 them "), [n], !1), b = r);
				for (let [t, n] of e.notes) f(t, n, [], !1);
				for (let { text: t, at: n } of e.findings) n !== null && d.push({
					at: n,
					text: t,
					servers: [],
					great: !0,
					wrong: !0
				});
				let x = l(e);
				return d.filter((e) => e.at <= x).sort((e, t) => e.at - t.at || Number(e.wrong ?? !1) - Number(t.wrong ?? !1));
			}(e, a),
			end: l(e)
		};
	})(P, a);
	let o = z.moments.findIndex((e) => e.wrong), [p] = f(z.bands);
	V = o >= 0 ? o : p ? z.moments.findLastIndex((e) => e.at <= p.from) : z.moments.length - 1;
	let m = F.querySelector(".finding.right");
	if (m && p) {
		let [e, t] = [...p.terms].sort((e, t) => e - t);
		m.innerHTML = `<p class="what"><button class="jump" data-at="${p.from}">${s(p.from)}</button> ${I(c(P, p.servers))} are both leaders, in terms ${e} and ${t}</p>
      <p class="hint">No violations were found. Raft allows this: the old leader can no longer reach a quorum, so it cannot commit new entries. It steps down as soon as it sees the higher term. <span class="source">Raft, section 5.1</span></p>`;
	}
	H = z.moments[V]?.at ?? z.end;
	let h = function(t, n, r) {
		let i = t.filter((e) => e.great && e.at < n);
		return Math.max(0, Math.min(i.at(-r)?.at ?? 0, n - e / 2));
	}(z.moments, H, le), _ = o < 0 && p ? p.to - H + e / 4 : (H - h) * .06;
	B = {
		from: h,
		to: Math.min(H + _, z.end * 1.02),
		width: R.lanes.clientWidth || 900
	}, G();
}
function G() {
	B.width = Math.max(R.lanes.clientWidth, 280), K(R.strip, se(z, B.width)), K(R.lanes, function(r, i) {
		let { run: a, members: o } = r, l = M(i), u = O(i.width), p = new Map(o.map((e, t) => [e, C + t * x])), m = (e, t) => t >= i.from && e <= i.to, h = (e, t) => {
			let n = Math.max(l(e), u);
			return [n, Math.max(Math.min(l(t), i.width - 10) - n, 1)];
		}, g = [];
		for (let e of o) {
			let t = p.get(e), n = a.servers[e];
			g.push(`<text class="lane" x="${u < 60 ? 4 : 8}" y="${t + 21}">${k(u < 60 ? A(n) : n)}</text>`);
		}
		for (let e of r.bands) {
			if (!m(e.from, e.to)) continue;
			let [n, r] = h(e.from, e.to), i = p.get(e.server), a = [
				"follower",
				"candidate",
				"leader"
			][e.role];
			g.push(`<rect class="band ${a} ${D(e.term)}" x="${j(n)}" y="${i}" width="${j(r)}" height="${S}"/>`), e.role === t.Candidate && g.push(`<rect fill="url(#ask)" x="${j(n)}" y="${i}" width="${j(r)}" height="${S}"/>`);
			let o = (e.role === t.Leader ? [
				`leader, term ${e.term}`,
				`leader t${e.term}`,
				String(e.term)
			] : e.role === t.Candidate ? [
				`candidate, term ${e.term}`,
				"candidate",
				"cand.",
				"?"
			] : [`term ${e.term}`, String(e.term)]).find((e) => e.length * w + 12 <= r);
			o && g.push(`<text class="words ${a}" x="${j(n + 6)}" y="${i + 21}">${o}</text>`);
		}
		for (let [e, t] of [[n.Down, "down"], [n.Paused, "paused"]]) for (let r of d(a, e)) {
			let i = p.get(r.server);
			if (i === void 0 || !m(r.from, r.to)) continue;
			let [a, o] = h(r.from, r.to);
			g.push(`<rect class="${e === n.Down ? "down" : "paused"}" x="${j(a)}" y="${i}" width="${j(o)}" height="${S}" rx="3"/>`), o > t.length * w + 12 && g.push(`<text class="words down-words" x="${j(a + 6)}" y="${i + 21}">${t}</text>`);
		}
		let v = d(a, n.Down);
		for (let e of o) {
			let t = p.get(e) + S + 2;
			for (let n of _(a, e, o)) {
				if (!m(n.from, n.to) || v.some((t) => t.server === e && t.from <= n.from && t.to >= n.to)) continue;
				let [r, i] = h(n.from, n.to), s = n.others.length === o.length - 1 ? "all" : c(a, n.others).replace(/^servers? /, ""), l = [`partitioned from ${s}`, "partitioned"].find((e) => e.length * 5.6 + 10 <= i);
				g.push(`<rect fill="url(#cut)" x="${j(r)}" y="${t}" width="${j(i)}" height="6"><title>${k(c(a, [e]))}: partitioned from ${k(s)}</title></rect>`), l && g.push(`<text class="cut-words" x="${j(r + 2)}" y="${t + 17}">${k(l)}</text>`);
			}
		}
		g.push(...ie(r, i, p), ...ae(r, i, p));
		let y = C + o.length * x, b = f(r.bands).filter((e) => m(e.from, e.to));
		if (b.length) {
			let e = i.width - 10;
			for (let t of b.sort((e, t) => Number(t.terms[0] === t.terms[1]) - Number(e.terms[0] === e.terms[1]) || t.from - e.from)) {
				let [n, r] = h(t.from, t.to), a = t.terms[0] === t.terms[1], o = (a ? [`TWO LEADERS IN TERM ${t.terms[0]}`, "TWO LEADERS"] : [
					`two leaders, in terms ${Math.min(...t.terms)} and ${Math.max(...t.terms)}: the old leader cannot commit`,
					"leaders in different terms: allowed",
					"two leaders"
				]).find((t) => t.length * (a ? 8 : 5.9) <= (a ? i.width - u : e - n)) ?? "", s = n + o.length * 8 > i.width - 10 && a;
				e = Math.min(e, (s ? i.width - 10 - o.length * 8 : n) - 8), g.push(`<rect class="${a ? "rivals-wrong" : "rivals"}" x="${j(n)}" y="${y}" width="${j(Math.max(r, 2))}" height="6" rx="2"/>`, `<text class="${a ? "rivals-words-wrong" : "rivals-words"}" x="${j(s ? i.width - 10 : n)}" y="${y + 19}"${s ? " text-anchor=\"end\"" : ""}>${o}</text>`);
			}
			y += 28;
		}
		let T = oe(r, i, y);
		g.push(T.svg), y += T.height;
		let E = r.run.findings.filter((e) => e.at !== null && e.at >= i.from && e.at <= i.to).sort((e, t) => e.at - t.at).map(({ at: e, text: t }) => {
			let n = l(e), r = `${s(e)}: ${t}`, a = i.width - 20;
			if (i.width < 640) return `<line class="rule" x1="${j(n)}" x2="${j(n)}" y1="18" y2="${y}"/><text class="flag" x="${j(Math.min(n, i.width - 4))}" y="13" text-anchor="end">${s(e)}</text>`;
			let o = r.length * 6.9 > a ? `${r.slice(0, Math.floor(a / 6.9) - 1)}…` : r, c = n + o.length * 6.9 > i.width - 4, u = c ? Math.max(n, o.length * 6.9 + 8) : n;
			return `<line class="rule" x1="${j(n)}" x2="${j(n)}" y1="18" y2="${y}"/><text class="flag" x="${j(u)}" y="13"${c ? " text-anchor=\"end\"" : ""}>${k(o)}</text>`;
		});
		return {
			svg: re + function(t, n) {
				let r = M(t), i = (t.to - t.from) / e / Math.max(t.width / 110, 2), a = 10 ** Math.floor(Math.log10(i)), o = [
					1,
					2,
					5,
					10
				].map((e) => e * a).find((e) => e >= i), s = Math.max(0, -Math.floor(Math.log10(o) + 1e-9)), c = [];
				for (let i = Math.ceil(t.from / e / o); i * o * e <= t.to; i++) {
					let t = j(r(i * o * e));
					c.push(`<line class="grid" x1="${t}" x2="${t}" y1="38" y2="${n}"/><text class="tick" x="${t}" y="32">${(i * o).toFixed(s)} s</text>`);
				}
				return c.join("");
			}(i, y) + g.join("") + E.slice(0, 1).join(""),
			height: y + 4
		};
	}(z, B)), tt();
}
function K(e, t) {
	e.setAttribute("viewBox", `0 0 ${B.width} ${t.height}`), e.style.height = `${t.height}px`, e.innerHTML = t.svg;
}
function q(e, t) {
	e.querySelector(".cursor")?.remove(), e.insertAdjacentHTML("beforeend", `<g class="cursor">${t}</g>`);
}
function tt() {
	let e = (e) => e.viewBox.baseVal.height, r = M(B)(H);
	q(R.lanes, r < 0 ? "" : `<line x1="${r}" x2="${r}" y1="22" y2="${e(R.lanes)}"/><path d="M${r - 6} 22h12l-6 8z"/>`);
	let i = M({
		from: 0,
		to: z.end,
		width: B.width
	}), [a, c] = [i(Math.max(B.from, 0)), i(Math.min(B.to, z.end))];
	q(R.strip, `<rect class="window" x="${a}" y="0.5" width="${Math.max(c - a, 3)}" height="${e(R.strip) - 1}" rx="3"/><line x1="${i(H)}" x2="${i(H)}" y1="0" y2="${e(R.strip)}"/>`), R.ring.innerHTML = ce(z, H), L(".sides").textContent = g(P, z.members, H), L(".when").textContent = `at ${s(H)}`;
	let l = z.moments[V];
	L(".now").textContent = l && l.at === H ? `${s(H)}: ${l.text}` : s(H), function() {
		let { members: e, group: r } = z, i = e.map((e) => function(e, t, n, r) {
			let i = 0, a = [];
			for (let [o, s, c, l, u] of t.logs) {
				if (o > r) break;
				if (s === n) {
					a = a.filter((e) => e.index > c && e.index < l), i = c;
					for (let t = 0; t < u.length; t += 2) a.push({
						index: l + t / 2,
						term: u[t],
						text: e.texts[u[t + 1]] ?? ""
					});
				}
			}
			let o = 0;
			for (let [e, i, a] of t.applied) {
				if (e > r) break;
				i === n && (o = a);
			}
			return {
				base: i,
				slots: a,
				applied: o
			};
		}(P, r, e, H)), a = function(e) {
			let t = /* @__PURE__ */ new Map(), n = /* @__PURE__ */ new Set();
			for (let r of e) for (let e of r.slots) {
				if (e.index > r.applied) continue;
				let i = t.get(e.index);
				i && (i.text !== e.text || i.term !== e.term && i.term > 0 && e.term > 0) && n.add(e.index), t.set(e.index, e);
			}
			return n;
		}(i), o = Math.max(1, ...i.map((e) => e.base + e.slots.length)), c = Math.max(1, Math.min(o - de + 1, ...a)), l = Array.from({ length: Math.min(o - c + 1, de) }, (e, t) => c + t), u = p(P, H), d = `<tr><th scope="col">index</th>${l.map((e) => `<th scope="col"${a.has(e) ? " class=\"clash\"" : ""}>${e}</th>`).join("")}</tr>`, f = i.map((r, i) => {
			let s = e[i], d = z.bands.findLast((e) => e.server === s && e.from <= H), f = u.get(s) === n.Down ? "down" : `${[
				"follower",
				"candidate",
				"leader"
			][d?.role ?? 0]} t${d?.term ?? 0}`, p = new Map(r.slots.map((e) => [e.index, e])), m = l.map((e) => {
				let t = p.get(e);
				if (!t) return e <= r.base ? "<td><span class=\"slot compacted\" title=\"compacted into the snapshot\">▪</span></td>" : "<td></td>";
				let n = [e <= r.applied ? "committed" : "", a.has(e) ? "clash" : ""].join(" ");
				return `<td><span class="slot ${D(t.term)} ${n}" title="index ${e}, term ${t.term}: ${I(t.text)}">${t.term || "?"}<small>${I(t.text.length > 6 ? `${t.text.slice(0, 5)}…` : t.text)}</small></span></td>`;
			}), h = r.base + r.slots.length, g = h < o && o - c > 8 ? ` <span class="role">(ends at ${h})</span>` : "";
			return `<tr><th scope="row">${I(A(P.servers[s]))} <span class="role ${[
				"",
				"asks",
				"leads"
			][d?.role ?? t.Follower]}">${f}</span>${g}</th>${m.join("")}</tr>`;
		}), m = L(".logs .scroll");
		m.innerHTML = H >= r.logsFrom && r.logs.length ? `<table>${d}${f.join("")}</table>` : `<p class="soft">${r.logs.length ? `Logs were recorded starting at ${s(r.logsFrom)}.` : "No logs were recorded. Either nothing was proposed, or the recorder cannot access this implementation’s logs."}</p>`;
		let h = m.querySelector("th.clash");
		m.scrollLeft = h ? h.offsetLeft - m.clientWidth / 2 : m.scrollWidth;
	}(), function() {
		let e = L(".story ol"), t = Math.max(0, V - et / 2);
		e.innerHTML = z.moments.slice(t, t + et).map((e, n) => `<li class="${e.great ? "great" : ""}${e.wrong ? " wrong" : ""}"${t + n === V ? " aria-current=\"true\"" : ""}><button data-moment="${t + n}" tabindex="-1"><span class="mono">${o(e.at)}</span> ${I(e.text)}</button></li>`).join("");
		let n = e.querySelector("[aria-current]");
		n && (e.scrollTop = n.offsetTop - e.clientHeight / 2);
	}();
}
function J(e) {
	V = Math.min(Math.max(e, 0), z.moments.length - 1), H = z.moments[V]?.at ?? 0, Y();
}
function Y() {
	let e = B.to - B.from;
	H < B.from || H > B.to ? (B.from = Math.max(0, H - e / 2), B.to = B.from + e, G()) : tt();
}
function nt(e) {
	H = Math.min(Math.max(e, 0), z.end);
	let t = z.moments.findIndex((e) => e.at > H);
	V = Math.max((t < 0 ? z.moments.length : t) - 1, 0), Y();
}
function X(e, t) {
	let n = V + e;
	for (; t && z.moments[n] && !z.moments[n].great;) n += e;
	J(n);
}
function Z(t, n = H) {
	let r = Math.min(Math.max((B.to - B.from) * t, e / 200), z.end * 1.02), i = Math.min(Math.max((n - B.from) / (B.to - B.from), 0), 1);
	B.from = Math.max(0, n - i * r), B.to = B.from + r, G();
}
function Q(e) {
	clearInterval(U), U = e ? setInterval(() => V >= z.moments.length - 1 ? Q(!1) : X(1, !1), ue) : void 0, L("[data-go=play]").textContent = e ? "Pause" : "Play";
}
var rt = {
	first: () => J(0),
	back: (e) => X(-1, e),
	on: (e) => X(1, e),
	last: () => J(z.moments.length - 1),
	in: () => Z(.5),
	out: () => Z(2),
	all: () => Z(1e400),
	play: () => Q(U === void 0)
}, it = {
	ArrowLeft: "back",
	ArrowRight: "on",
	Home: "first",
	End: "last",
	" ": "play",
	"+": "in",
	"=": "in",
	"-": "out",
	0: "all"
};
F.addEventListener("click", (e) => {
	let t = e.target.closest("[data-go], [data-at], [data-moment]");
	if (!t) return;
	let { go: n, at: r, moment: i } = t.dataset;
	n !== "play" && Q(!1), n && rt[n](e.shiftKey), r && nt(Number(r)), i && J(Number(i));
}), document.addEventListener("keydown", (e) => {
	let t = it[e.key], n = e.target;
	!t || e.ctrlKey || e.metaKey || e.altKey || n.closest("select") || e.key === " " && n.closest("button, summary") || (e.preventDefault(), t !== "play" && Q(!1), rt[t](e.shiftKey));
});
for (let [e, t] of [[R.lanes, !1], [R.strip, !0]]) {
	let n = (n) => {
		let r = n.clientX - e.getBoundingClientRect().left;
		nt(N(t ? {
			from: 0,
			to: z.end,
			width: B.width
		} : B, r));
	};
	e.addEventListener("pointerdown", (t) => {
		t.button === 0 && (Q(!1), n(t), t.pointerType === "mouse" && e.setPointerCapture(t.pointerId));
	}), e.addEventListener("pointermove", (t) => {
		e.hasPointerCapture(t.pointerId) && n(t);
	});
}
R.lanes.addEventListener("wheel", (e) => {
	e.ctrlKey && (e.preventDefault(), Z(e.deltaY > 0 ? 1.25 : .8, N(B, e.clientX - R.lanes.getBoundingClientRect().left)));
}, { passive: !1 }), F.querySelector("select")?.addEventListener("change", (e) => {
	W(P.groups.find((t) => t.name === e.target.value));
});
var $ = function(e) {
	let t = e.findings.map((e) => e.group || /\bgroup \d+\b/.exec(e.text)?.[0]), n = e.groups.filter((e) => e.roles.length > 0);
	return n.find((e) => t.includes(e.name)) ?? n.find((e) => e.name !== "group 0") ?? n[0];
}(P);
if ($) {
	let e = F.querySelector("select");
	e && (e.value = $.name), W($), new ResizeObserver(() => B.width !== Math.max(R.lanes.clientWidth, 280) && G()).observe(R.lanes);
}
