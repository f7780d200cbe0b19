new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
function e(e) {
	return e.length < 2 ? e[0] ?? "" : `${e.slice(0, -1).join(", ")} and ${e[e.length - 1]}`;
}
// src/picture/record.ts
var t = 1e4, n = /* @__PURE__ */ function(e) {
	return e[e.Follower = 0] = "Follower", e[e.Candidate = 1] = "Candidate", e[e.Leader = 2] = "Leader", e;
}({}), r = /* @__PURE__ */ function(e) {
	return e[e.Down = 0] = "Down", e[e.Runs = 1] = "Runs", e[e.Paused = 2] = "Paused", e;
}({}), i = /* @__PURE__ */ function(e) {
	return e[e.Vote = 0] = "Vote", e[e.Append = 1] = "Append", e[e.Snapshot = 2] = "Snapshot", e;
}({}), a = /* @__PURE__ */ function(e) {
	return e[e.Silence = 0] = "Silence", e[e.Answered = 1] = "Answered", e[e.Granted = 2] = "Granted", e[e.Refused = 3] = "Refused", e;
}({}), o = /* @__PURE__ */ function(e) {
	return e[e.None = 0] = "None", e[e.Contradicts = 1] = "Contradicts", e[e.WithoutPlace = 2] = "WithoutPlace", e;
}({}), s = (e) => (Math.round(e * 1e3 / t) / 1e3).toFixed(3), c = (e) => `${s(e)} s`;
function l(t, n) {
	let r = n.map((e) => t.servers[e]), i = r.map((e) => e.replace(/^server /, "")), a = e(i);
	return !r.length || r[0] === i[0] ? a : `${r.length > 1 ? "servers" : "server"} ${a}`;
}
var u = (e) => Math.max(Math.round(e.seconds * t), 1, ...e.findings.map((e) => e.at ?? 0));
function d(e, t) {
	let n = new Set(t.roles.map(([, e]) => e)), r = new Intl.Collator("en", { numeric: !0 });
	return [...n].sort((t, n) => r.compare(e.servers[t], e.servers[n]));
}
function f(e, t) {
	let n = u(e), r = [], i = /* @__PURE__ */ new Map(), a = e.servers.map((e, t) => [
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
function p(e, t) {
	let i = u(e), a = f(e, r.Down), o = [];
	for (let r of d(e, t)) {
		let e = t.roles.filter((e) => e[1] === r), s = a.filter((e) => e.server === r);
		e.forEach(([t, , a, c], l) => {
			let [u, d] = [t, e[l + 1]?.[0] ?? i];
			for (let e of s) e.to <= u || e.from >= d || (e.from > u && o.push({
				server: r,
				from: u,
				to: e.from,
				role: a,
				term: c
			}), u = e.to, a = n.Follower);
			d > u && o.push({
				server: r,
				from: u,
				to: d,
				role: a,
				term: c
			});
		});
	}
	return o;
}
function m(e) {
	let t = e.filter((e) => e.role === n.Leader), r = [];
	return t.forEach((e, n) => {
		for (let i of t.slice(n + 1)) {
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
var h = (e, t) => {
	let n = /* @__PURE__ */ new Map();
	for (let [r, i, a] of e.ups) r <= t && n.set(i, a);
	return n;
}, g = (e, t) => e.cuts.findLast(([e]) => e <= t)?.[1] ?? [];
function _(e, t) {
	let n = /* @__PURE__ */ new Set(), r = g(e, t);
	for (let e = 0; e < r.length; e += 2) n.add(`${r[e]}>${r[e + 1]}`);
	return (e, t) => n.has(`${e}>${t}`);
}
function v(e, t) {
	let n = [];
	for (let r of e) {
		let e = n.find((e) => !t(e[0], r) && !t(r, e[0]));
		e ? e.push(r) : n.push([r]);
	}
	let r = new Map(n.flatMap((e, t) => e.map((e) => [e, t])));
	return e.every((n) => e.every((e) => n === e || t(n, e) === (r.get(n) !== r.get(e)))) ? n : null;
}
function y(e, t, n) {
	let r = _(e, n), i = v(t, r);
	if (i?.length === 1) return "the network is fully connected";
	if (i) {
		let t = i.filter((e) => e.length === 1).flat(), n = i.filter((e) => e.length > 1);
		return n.length === 1 ? `${l(e, t)} ${t.length > 1 ? "are each" : "is"} partitioned from the others` : n.length ? `the network is split into ${i.length} partitions: ${i.map((t) => t.map((t) => l(e, [t]).replace(/^server /, "")).join(" ")).join(" | ")}` : "all servers are isolated";
	}
	let a = t.flatMap((n) => {
		let i = t.filter((e) => e !== n && r(e, n));
		return i.length ? [`${l(e, [n])} cannot receive from ${l(e, i).replace(/^servers? /, "")}`] : [];
	});
	return a.slice(0, 3).join("; ") + (a.length > 3 ? " ..." : "");
}
function b(e, t, n) {
	let r = u(e), i = [];
	return e.cuts.forEach(([a], o) => {
		let s = _(e, a), c = n.filter((e) => e !== t && (s(t, e) || s(e, t))), l = e.cuts[o + 1]?.[0] ?? r, u = i.at(-1);
		u && u.to === a && u.others.join() === c.join() ? u.to = l : c.length && l > a && i.push({
			from: a,
			to: l,
			others: c
		});
	}), i;
}
function x(e, t, n, r) {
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
}
function S(e) {
	let t = /* @__PURE__ */ new Map(), n = /* @__PURE__ */ new Set();
	for (let r of e) for (let e of r.slots) {
		if (e.index > r.applied) continue;
		let i = t.get(e.index);
		i && (i.text !== e.text || i.term !== e.term && i.term > 0 && e.term > 0) && n.add(e.index), t.set(e.index, e);
	}
	return n;
}
var C = (e, t) => e === t ? `index ${e}` : `indexes ${e} to ${t}`;
function ee(e, t) {
	let o = d(e, t), s = new Set(o), c = [], f = (e, t, n, r) => void c.push({
		at: e,
		text: t,
		servers: n,
		great: r
	}), p = /* @__PURE__ */ new Map();
	for (let [r, o, s, c] of t.roles) {
		let [u, d] = p.get(o) ?? [n.Follower, 0];
		p.set(o, [s, c]);
		let m = l(e, [o]);
		if (s === n.Leader) {
			let n = t.messages.filter((e) => e[2] === i.Vote && e[3] === o && e[5] === c && e[6] === a.Granted);
			f(r, `${m} becomes leader in term ${c}${n.length ? `, with votes from ${l(e, n.map((e) => e[4])).replace(/^servers? /, "")}` : ""}`, [o], !0);
		} else s === n.Candidate ? f(r, `${m} requests votes in term ${c}`, [o], !1) : u === n.Leader && f(r, `${m} steps down${c > d ? ` after seeing term ${c}` : ""}`, [o], !0);
	}
	let m = /* @__PURE__ */ new Map();
	for (let [t, n, i] of e.ups) {
		let a = m.get(n);
		if (m.set(n, i), !s.has(n) || a === void 0) continue;
		let o = i === r.Down ? "goes down" : i === r.Paused ? "is paused" : a === r.Paused ? "resumes" : "restarts from its persisted state";
		f(t, `${l(e, [n])} ${o}`, [n], !0);
	}
	let h = "the network is fully connected";
	for (let [t] of e.cuts) {
		let n = y(e, o, t);
		n !== h && f(t, n, [], !0), h = n;
	}
	let g = /* @__PURE__ */ new Map();
	for (let [r, i, a, o, s] of t.logs) {
		let c = g.get(i) ?? {
			base: 0,
			terms: []
		}, u = c.base + c.terms.length, d = l(e, [i]);
		o <= u && o > a && f(r, `${d} truncates ${C(o, u)}${s.length ? " to match the leader’s log" : ""}`, [i], !0);
		let p = o + s.length / 2 - 1;
		if (s.length) {
			let a = s[s.length - 2];
			f(r, t.roles.findLast((e) => e[0] <= r && e[1] === i)?.[2] === n.Leader ? `${d} appends ${te(e, s)} at ${C(o, p)}` : `${d} stores ${C(o, p)} from term ${a}`, [i], !1);
		}
		let m = c.terms.slice(Math.max(a - c.base, 0), Math.max(o - c.base - 1, 0));
		g.set(i, {
			base: a,
			terms: [...m, ...s.filter((e, t) => t % 2 == 0)]
		});
	}
	let _ = 0;
	for (let [n, r, i] of t.applied) i <= _ || (f(n, `${C(_ + 1, i)} committed: ${l(e, [r])} applies it first`.replace(/(indexes [^:]*): (.*) it /, "$1: $2 them "), [r], !1), _ = i);
	for (let [t, n] of e.notes) f(t, n, [], !1);
	for (let { text: t, at: n } of e.findings) n !== null && c.push({
		at: n,
		text: t,
		servers: [],
		great: !0,
		wrong: !0
	});
	let v = u(e);
	return c.filter((e) => e.at <= v).sort((e, t) => e.at - t.at || Number(e.wrong ?? !1) - Number(t.wrong ?? !1));
}
function te(e, t) {
	let n = t.filter((e, t) => t % 2 == 1).map((t) => e.texts[t] ?? "").filter((e) => e && e !== "·");
	return n.length ? n.length > 3 ? `${n.slice(0, 2).join(", ")} and ${n.length - 2} more` : n.join(", ") : t.length === 2 ? "an entry" : `${t.length / 2} entries`;
}
function ne(e, n, r) {
	let i = e.filter((e) => e.great && e.at < n);
	return Math.max(0, Math.min(i.at(-r)?.at ?? 0, n - t / 2));
}
function re(e) {
	let t = e.findings.map((e) => e.group || /\bgroup \d+\b/.exec(e.text)?.[0]), n = e.groups.filter((e) => e.roles.length > 0);
	return n.find((e) => t.includes(e.name)) ?? n.find((e) => e.name !== "group 0") ?? n[0];
}
// src/picture/draw.ts
function ie(e, t) {
	return {
		run: e,
		group: t,
		members: d(e, t),
		bands: p(e, t),
		moments: ee(e, t),
		end: u(e)
	};
}
var ae = 8, w = 62, T = 32, E = 46, D = 6.4, O = 21, oe = 12, se = 160, ce = 80, le = 22, k = (e) => e > 0 ? `t${(e - 1) % ae}` : "tz", A = (e) => e < 640 ? 34 : 88, j = (e) => e.replace(/[&<>"]/g, (e) => ({
	"&": "&amp;",
	"<": "&lt;",
	">": "&gt;",
	"\"": "&quot;"
})[e]), M = (e) => e.replace(/^server /, "S"), N = (e) => String(Math.round(e * 10) / 10);
function P(e) {
	let t = A(e.width), n = e.width - t - 10;
	return (r) => t + (r - e.from) / (e.to - e.from) * n;
}
var F = (e, t) => {
	let n = A(e.width);
	return e.from + (t - n) / (e.width - n - 10) * (e.to - e.from);
};
function ue(e, n) {
	let r = P(e), i = (e.to - e.from) / t / Math.max(e.width / 110, 2), a = 10 ** Math.floor(Math.log10(i)), o = [
		1,
		2,
		5,
		10
	].map((e) => e * a).find((e) => e >= i), s = Math.max(0, -Math.floor(Math.log10(o) + 1e-9)), c = [];
	for (let i = Math.ceil(e.from / t / o); i * o * t <= e.to; i++) {
		let e = N(r(i * o * t));
		c.push(`<line class="grid" x1="${e}" x2="${e}" y1="38" y2="${n}"/><text class="tick" x="${e}" y="32">${(i * o).toFixed(s)} s</text>`);
	}
	return c.join("");
}
var de = "<defs>\n<pattern id=\"cut\" width=\"7\" height=\"7\" patternUnits=\"userSpaceOnUse\" patternTransform=\"rotate(45)\"><rect class=\"cut-under\" width=\"7\" height=\"7\"/><rect class=\"cut-over\" width=\"3.5\" height=\"7\"/></pattern>\n<pattern id=\"ask\" width=\"9\" height=\"9\" patternUnits=\"userSpaceOnUse\" patternTransform=\"rotate(45)\"><rect class=\"ask-over\" width=\"4\" height=\"9\"/></pattern>\n<marker id=\"tip\" viewBox=\"0 0 8 8\" refX=\"7\" refY=\"4\" markerWidth=\"7\" markerHeight=\"7\" orient=\"auto-start-reverse\"><path class=\"tip\" d=\"M0 0 8 4 0 8z\"/></marker>\n<marker id=\"tip-lost\" viewBox=\"0 0 8 8\" refX=\"7\" refY=\"4\" markerWidth=\"7\" markerHeight=\"7\" orient=\"auto-start-reverse\"><path class=\"tip-lost\" d=\"M0 0 8 4 0 8z\"/></marker>\n<marker id=\"tip-thin\" viewBox=\"0 0 8 8\" refX=\"7\" refY=\"4\" markerWidth=\"6\" markerHeight=\"6\" orient=\"auto-start-reverse\"><path class=\"tip-thin\" d=\"M0 1 8 4 0 7z\"/></marker>\n</defs>";
function fe(e, t) {
	let { run: i, members: a } = e, o = P(t), s = A(t.width), u = new Map(a.map((e, t) => [e, E + t * w])), d = (e, n) => n >= t.from && e <= t.to, p = (e, n) => {
		let r = Math.max(o(e), s);
		return [r, Math.max(Math.min(o(n), t.width - 10) - r, 1)];
	}, h = [];
	for (let e of a) {
		let t = u.get(e), n = i.servers[e];
		h.push(`<text class="lane" x="${s < 60 ? 4 : 8}" y="${t + 21}">${j(s < 60 ? M(n) : n)}</text>`);
	}
	for (let t of e.bands) {
		if (!d(t.from, t.to)) continue;
		let [e, r] = p(t.from, t.to), i = u.get(t.server), a = [
			"follower",
			"candidate",
			"leader"
		][t.role];
		h.push(`<rect class="band ${a} ${k(t.term)}" x="${N(e)}" y="${i}" width="${N(r)}" height="${T}"/>`), t.role === n.Candidate && h.push(`<rect fill="url(#ask)" x="${N(e)}" y="${i}" width="${N(r)}" height="${T}"/>`);
		let o = (t.role === n.Leader ? [
			`leader, term ${t.term}`,
			`leader t${t.term}`,
			String(t.term)
		] : t.role === n.Candidate ? [
			`candidate, term ${t.term}`,
			"candidate",
			"cand.",
			"?"
		] : [`term ${t.term}`, String(t.term)]).find((e) => e.length * D + 12 <= r);
		o && h.push(`<text class="words ${a}" x="${N(e + 6)}" y="${i + 21}">${o}</text>`);
	}
	for (let [e, t] of [[r.Down, "down"], [r.Paused, "paused"]]) for (let n of f(i, e)) {
		let i = u.get(n.server);
		if (i === void 0 || !d(n.from, n.to)) continue;
		let [a, o] = p(n.from, n.to);
		h.push(`<rect class="${e === r.Down ? "down" : "paused"}" x="${N(a)}" y="${i}" width="${N(o)}" height="${T}" rx="3"/>`), o > t.length * D + 12 && h.push(`<text class="words down-words" x="${N(a + 6)}" y="${i + 21}">${t}</text>`);
	}
	let g = f(i, r.Down);
	for (let e of a) {
		let t = u.get(e) + T + 2;
		for (let n of b(i, e, a)) {
			if (!d(n.from, n.to) || g.some((t) => t.server === e && t.from <= n.from && t.to >= n.to)) continue;
			let [r, o] = p(n.from, n.to), s = n.others.length === a.length - 1 ? "all" : l(i, n.others).replace(/^servers? /, ""), c = [`partitioned from ${s}`, "partitioned"].find((e) => e.length * 5.6 + 10 <= o);
			h.push(`<rect fill="url(#cut)" x="${N(r)}" y="${t}" width="${N(o)}" height="6"><title>${j(l(i, [e]))}: partitioned from ${j(s)}</title></rect>`), c && h.push(`<text class="cut-words" x="${N(r + 2)}" y="${t + 17}">${j(c)}</text>`);
		}
	}
	h.push(...pe(e, t, u), ...me(e, t, u));
	let _ = E + a.length * w, v = m(e.bands).filter((e) => d(e.from, e.to));
	if (v.length) {
		let e = t.width - 10;
		for (let n of v.sort((e, t) => Number(t.terms[0] === t.terms[1]) - Number(e.terms[0] === e.terms[1]) || t.from - e.from)) {
			let [r, i] = p(n.from, n.to), a = n.terms[0] === n.terms[1], o = (a ? [`TWO LEADERS IN TERM ${n.terms[0]}`, "TWO LEADERS"] : [
				`two leaders, in terms ${Math.min(...n.terms)} and ${Math.max(...n.terms)}: the old leader cannot commit`,
				"leaders in different terms: allowed",
				"two leaders"
			]).find((n) => n.length * (a ? 8 : 5.9) <= (a ? t.width - s : e - r)) ?? "", c = r + o.length * 8 > t.width - 10 && a;
			e = Math.min(e, (c ? t.width - 10 - o.length * 8 : r) - 8), h.push(`<rect class="${a ? "rivals-wrong" : "rivals"}" x="${N(r)}" y="${_}" width="${N(Math.max(i, 2))}" height="6" rx="2"/>`, `<text class="${a ? "rivals-words-wrong" : "rivals-words"}" x="${N(c ? t.width - 10 : r)}" y="${_ + 19}"${c ? " text-anchor=\"end\"" : ""}>${o}</text>`);
		}
		_ += 28;
	}
	let y = he(e, t, _);
	h.push(y.svg), _ += y.height;
	let x = e.run.findings.filter((e) => e.at !== null && e.at >= t.from && e.at <= t.to).sort((e, t) => e.at - t.at).map(({ at: e, text: n }) => {
		let r = o(e), i = `${c(e)}: ${n}`, a = t.width - 20;
		if (t.width < 640) return `<line class="rule" x1="${N(r)}" x2="${N(r)}" y1="18" y2="${_}"/><text class="flag" x="${N(Math.min(r, t.width - 4))}" y="13" text-anchor="end">${c(e)}</text>`;
		let s = i.length * 6.9 > a ? `${i.slice(0, Math.floor(a / 6.9) - 1)}…` : i, l = r + s.length * 6.9 > t.width - 4, u = l ? Math.max(r, s.length * 6.9 + 8) : r;
		return `<line class="rule" x1="${N(r)}" x2="${N(r)}" y1="18" y2="${_}"/><text class="flag" x="${N(u)}" y="13"${l ? " text-anchor=\"end\"" : ""}>${j(s)}</text>`;
	});
	return {
		svg: de + ue(t, _) + h.join("") + x.slice(0, 1).join(""),
		height: _ + 4
	};
}
function pe({ group: e }, n, r) {
	let o = P(n), s = e.messages.filter(([e, t]) => e <= n.to && Math.max(e, t) >= n.from), c = s.filter((e) => e[2] !== i.Vote), l = s.filter((e) => e[2] === i.Vote), u = l.length > ce;
	return [...c.length <= se ? c : [], ...l.filter((e) => !u || e[6] !== a.Silence)].flatMap(([e, s, c, l, u, d, f]) => {
		let [p, m] = [r.get(l), r.get(u)];
		if (p === void 0 || m === void 0 || e < n.from) return [];
		let h = f === a.Silence, g = h ? e + t / 200 : e + (s - e) / 2, [_, v] = p < m ? [p + T, m] : [p, m + T], [y, b] = [o(e), Math.min(o(g), o(e) + 26)], x = c === i.Vote ? "vote" : "append", S = [
			"no response",
			"replied",
			"granted",
			"rejected"
		][f], C = [
			"RequestVote",
			"AppendEntries or heartbeat",
			"InstallSnapshot"
		][c];
		return [`<line class="${x} ${h ? "lost" : S}" x1="${N(y)}" y1="${_}" x2="${N(b)}" y2="${v}" marker-end="url(#tip${c === i.Vote ? h ? "-lost" : "" : "-thin"})"><title>${C} in term ${d}: ${S}</title></line>`];
	});
}
function me({ group: e }, t, n) {
	let r = P(t), i = /* @__PURE__ */ new Map(), a = [];
	for (let [o, s, c] of e.applied) {
		let e = n.get(s);
		if (e === void 0 || c === 0 || o < t.from || o > t.to) continue;
		let l = r(o), u = i.get(s);
		if (u && l - u.x < le) {
			u.index = c;
			continue;
		}
		let d = {
			x: l,
			y: e + T - 1,
			index: c
		};
		i.set(s, d), a.push(d);
	}
	return a.map(({ x: e, y: t, index: n }) => {
		let r = 3.5 + 2.9 * String(n).length;
		return `<g class="applied"><title>applied up to index ${n}</title><rect x="${N(e - r)}" y="${t - 6.5}" width="${N(2 * r)}" height="13" rx="6.5"/><text x="${N(e)}" y="${t + 3.2}">${n}</text></g>`;
	});
}
function he({ run: e, end: t }, n, r) {
	let i = P(n), a = e.spans.filter(([, , e, r]) => e <= n.to && (r < 0 ? t : r) >= n.from);
	if (!a.length) return {
		svg: "",
		height: 0
	};
	let s = A(n.width), c = new Set(e.spans.filter((e) => e[4] !== o.None).map(([e]) => e)), l = [...new Set(a.map(([e]) => e))].sort((e, t) => Number(c.has(t)) - Number(c.has(e)) || e.localeCompare(t, "en", { numeric: !0 })), u = l.slice(0, Math.max(oe, c.size)), d = new Map(u.map((e, t) => [e, r + 8 + t * O])), f = u.map((e) => `<text class="client" x="${s < 60 ? 4 : 8}" y="${d.get(e) + 12}">${j(s < 60 ? e.replace(/^(clerk|client) /, "c") : e)}</text>`);
	for (let [e, r, o, c, l] of a) {
		let a = d.get(e);
		if (a === void 0) continue;
		let u = Math.max(i(o), s), p = Math.max(Math.min(i(c < 0 ? t : c), n.width - 10) - u, 2), m = [
			"",
			" contradicts",
			" without-place"
		][l], h = Math.floor((p - 6) / 5.9), g = h >= r.length ? r : h > 5 ? `${r.slice(0, h - 1)}…` : "";
		f.push(`<g class="span${m}${c < 0 ? " open" : ""}"><title>${j(`${e}: ${r}${c < 0 ? " (no response)" : ""}`)}</title><rect x="${N(u)}" y="${a}" width="${N(p)}" height="16" rx="2"/>${g && `<text x="${N(u + 4)}" y="${a + 11.5}">${j(g)}</text>`}</g>`);
	}
	let p = l.length - u.length;
	return p && f.push(`<text class="client" x="${s}" y="${r + 18 + u.length * O}">and ${p} more clients</text>`), {
		svg: f.join(""),
		height: 12 + (u.length + Number(p > 0)) * O
	};
}
function ge({ bands: e, members: t, run: n, end: r }, i) {
	let a = P({
		from: 0,
		to: r,
		width: i
	}), o = t.length > 5 ? 4 : 6, s = e.map(({ server: e, from: n, to: r, role: i, term: s }) => {
		let c = 3 + t.indexOf(e) * (o + 1);
		return `<rect class="band ${[
			"follower",
			"candidate",
			"leader"
		][i]} ${k(s)}" x="${N(a(n))}" y="${c}" width="${N(Math.max(a(r) - a(n), .6))}" height="${o}"/>`;
	}), c = 6 + t.length * (o + 1), l = n.findings.flatMap((e) => e.at === null ? [] : [`<line class="rule" x1="${N(a(e.at))}" x2="${N(a(e.at))}" y1="0" y2="${c}"/>`]);
	return {
		svg: s.join("") + l.join(""),
		height: c
	};
}
function _e({ run: e, group: n, members: o, bands: s }, c) {
	let l = _(e, c), u = h(e, c), d = o.length > 5 ? 82 : 74, f = new Map(o.map((e, t) => {
		let n = 2 * Math.PI * t / o.length - Math.PI / 2;
		return [e, [120 + d * Math.cos(n), 108 + d * Math.sin(n)]];
	})), p = (e) => u.get(e) === r.Down, m = [];
	o.forEach((e, t) => {
		for (let n of o.slice(t + 1)) {
			if (p(e) || p(n)) continue;
			let [t, r] = [!l(e, n), !l(n, e)];
			if (!t && !r) continue;
			let [i, a] = t ? [e, n] : [n, e], [[o, s], [c, u]] = [f.get(i), f.get(a)], d = t && r ? [c, u] : [o + (c - o) * .78, s + (u - s) * .78];
			m.push(`<line class="hears${t && r ? "" : " one-way"}" x1="${N(o)}" y1="${N(s)}" x2="${N(d[0])}" y2="${N(d[1])}"${t && r ? "" : " marker-end=\"url(#tip)\""}/>`);
		}
	});
	for (let [e, r, o, s, l, u, d] of n.messages) {
		let n = r < 0 || d === a.Silence ? e + t / 100 : r;
		if (e > c || n < c || !f.has(s) || !f.has(l)) continue;
		let p = Math.min(2 * ((c - e) / Math.max(n - e, 1)), 1) * .5 + .22, [[h, g], [_, v]] = [f.get(s), f.get(l)];
		m.push(`<circle class="flying ${o === i.Vote ? "asking" : ""} ${k(u)}" cx="${N(h + (_ - h) * p)}" cy="${N(g + (v - g) * p)}" r="4.5"/>`);
	}
	for (let t of o) {
		let [n, r] = f.get(t), i = s.find((e) => e.server === t && e.from <= c && c < e.to) ?? s.findLast((e) => e.server === t && e.from <= c), a = p(t) ? "down" : [
			"follower",
			"candidate",
			"leader"
		][i?.role ?? 0], o = M(e.servers[t]);
		m.push(`<g class="node ${a} ${k(i?.term ?? 0)}">${a === "leader" ? `<circle class="halo" cx="${N(n)}" cy="${N(r)}" r="24"/>` : ""}<circle cx="${N(n)}" cy="${N(r)}" r="19"/>${a === "candidate" ? `<circle fill="url(#ask)" cx="${N(n)}" cy="${N(r)}" r="19"/>` : ""}<text x="${N(n)}" y="${N(r + 1)}">${j(o)}</text><text class="term" x="${N(n)}" y="${N(r + 11.5)}">${p(t) ? "down" : `t${i?.term ?? 0}`}</text></g>`);
	}
	return m.join("");
}
// src/picture/main.ts
var ve = 12, ye = 900, I = 60, L = 40, R = JSON.parse(document.getElementById("record").textContent), z = document.getElementById("picture"), B = (e) => j(e);
function be() {
	return R.findings.length ? R.findings.map((e, t) => `<section class="finding">
      <p class="what">${e.at === null ? "" : `<button class="jump" data-at="${e.at}">${c(e.at)}</button> `}${t && e.at !== null ? "Earlier cause: " : ""}${B(e.text)}</p>
      ${e.hint ? `<p class="hint">${B(e.hint[0].toUpperCase() + e.hint.slice(1))}. <span class="source">${B(e.source)}</span></p>` : ""}
    </section>`).join("") : "<section class=\"finding right\"><p class=\"what\">No violations were found in this run.</p></section>";
}
z.innerHTML = `
<header><h1>${B(R.about.title)}</h1><p class="soft">seed <span class="mono">${B(R.about.seed)}</span></p></header>
${be()}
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
    ${R.groups.filter((e) => e.roles.length).length > 1 ? `<label class="groups">Group <select>${R.groups.filter((e) => e.roles.length).map((e) => `<option>${B(e.name)}</option>`).join("")}</select></label>` : ""}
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
<footer class="soft small">To replay this run: <code>${B(R.about.again)}</code></footer>`;
var V = (e) => z.querySelector(e), H = {
	strip: V(".strip"),
	lanes: V(".lanes"),
	ring: V(".ring")
}, U, W, G, K, q;
function xe(e) {
	U = ie(R, e);
	let n = U.moments.findIndex((e) => e.wrong), [r] = m(U.bands);
	G = n >= 0 ? n : r ? U.moments.findLastIndex((e) => e.at <= r.from) : U.moments.length - 1;
	let i = z.querySelector(".finding.right");
	if (i && r) {
		let [e, t] = [...r.terms].sort((e, t) => e - t);
		i.innerHTML = `<p class="what"><button class="jump" data-at="${r.from}">${c(r.from)}</button> ${B(l(R, r.servers))} are both leaders, in terms ${e} and ${t}</p>
      <p class="hint">No violations were found. Raft allows this: the old leader can no longer reach a quorum, so it cannot commit new entries. It steps down as soon as it sees the higher term. <span class="source">Raft, section 5.1</span></p>`;
	}
	K = U.moments[G]?.at ?? U.end;
	let a = ne(U.moments, K, ve), o = n < 0 && r ? r.to - K + t / 4 : (K - a) * .06;
	W = {
		from: a,
		to: Math.min(K + o, U.end * 1.02),
		width: H.lanes.clientWidth || 900
	}, J();
}
function J() {
	W.width = Math.max(H.lanes.clientWidth, 280), Se(H.strip, ge(U, W.width)), Se(H.lanes, fe(U, W)), we();
}
function Se(e, t) {
	e.setAttribute("viewBox", `0 0 ${W.width} ${t.height}`), e.style.height = `${t.height}px`, e.innerHTML = t.svg;
}
function Ce(e, t) {
	e.querySelector(".cursor")?.remove(), e.insertAdjacentHTML("beforeend", `<g class="cursor">${t}</g>`);
}
function we() {
	let e = (e) => e.viewBox.baseVal.height, t = P(W)(K);
	Ce(H.lanes, t < 0 ? "" : `<line x1="${t}" x2="${t}" y1="22" y2="${e(H.lanes)}"/><path d="M${t - 6} 22h12l-6 8z"/>`);
	let n = P({
		from: 0,
		to: U.end,
		width: W.width
	}), [r, i] = [n(Math.max(W.from, 0)), n(Math.min(W.to, U.end))];
	Ce(H.strip, `<rect class="window" x="${r}" y="0.5" width="${Math.max(i - r, 3)}" height="${e(H.strip) - 1}" rx="3"/><line x1="${n(K)}" x2="${n(K)}" y1="0" y2="${e(H.strip)}"/>`), H.ring.innerHTML = _e(U, K), V(".sides").textContent = y(R, U.members, K), V(".when").textContent = `at ${c(K)}`;
	let a = U.moments[G];
	V(".now").textContent = a && a.at === K ? `${c(K)}: ${a.text}` : c(K), Te(), Ee();
}
function Te() {
	let { members: e, group: t } = U, i = e.map((e) => x(R, t, e, K)), a = S(i), o = Math.max(1, ...i.map((e) => e.base + e.slots.length)), s = Math.max(1, Math.min(o - I + 1, ...a)), l = Array.from({ length: Math.min(o - s + 1, I) }, (e, t) => s + t), u = h(R, K), d = `<tr><th scope="col">index</th>${l.map((e) => `<th scope="col"${a.has(e) ? " class=\"clash\"" : ""}>${e}</th>`).join("")}</tr>`, f = i.map((t, i) => {
		let c = e[i], d = U.bands.findLast((e) => e.server === c && e.from <= K), f = u.get(c) === r.Down ? "down" : `${[
			"follower",
			"candidate",
			"leader"
		][d?.role ?? 0]} t${d?.term ?? 0}`, p = new Map(t.slots.map((e) => [e.index, e])), m = l.map((e) => {
			let n = p.get(e);
			if (!n) return e <= t.base ? "<td><span class=\"slot compacted\" title=\"compacted into the snapshot\">▪</span></td>" : "<td></td>";
			let r = [e <= t.applied ? "committed" : "", a.has(e) ? "clash" : ""].join(" ");
			return `<td><span class="slot ${k(n.term)} ${r}" title="index ${e}, term ${n.term}: ${B(n.text)}">${n.term || "?"}<small>${B(n.text.length > 6 ? `${n.text.slice(0, 5)}…` : n.text)}</small></span></td>`;
		}), h = t.base + t.slots.length, g = h < o && o - s > 8 ? ` <span class="role">(ends at ${h})</span>` : "";
		return `<tr><th scope="row">${B(M(R.servers[c]))} <span class="role ${[
			"",
			"asks",
			"leads"
		][d?.role ?? n.Follower]}">${f}</span>${g}</th>${m.join("")}</tr>`;
	}), p = V(".logs .scroll");
	p.innerHTML = K >= t.logsFrom && t.logs.length ? `<table>${d}${f.join("")}</table>` : `<p class="soft">${t.logs.length ? `Logs were recorded starting at ${c(t.logsFrom)}.` : "No logs were recorded. Either nothing was proposed, or the recorder cannot access this implementation’s logs."}</p>`;
	let m = p.querySelector("th.clash");
	p.scrollLeft = m ? m.offsetLeft - p.clientWidth / 2 : p.scrollWidth;
}
function Ee() {
	let e = V(".story ol"), t = Math.max(0, G - L / 2);
	e.innerHTML = U.moments.slice(t, t + L).map((e, n) => `<li class="${e.great ? "great" : ""}${e.wrong ? " wrong" : ""}"${t + n === G ? " aria-current=\"true\"" : ""}><button data-moment="${t + n}" tabindex="-1"><span class="mono">${s(e.at)}</span> ${B(e.text)}</button></li>`).join("");
	let n = e.querySelector("[aria-current]");
	n && (e.scrollTop = n.offsetTop - e.clientHeight / 2);
}
function Y(e) {
	G = Math.min(Math.max(e, 0), U.moments.length - 1), K = U.moments[G]?.at ?? 0, De();
}
function De() {
	let e = W.to - W.from;
	K < W.from || K > W.to ? (W.from = Math.max(0, K - e / 2), W.to = W.from + e, J()) : we();
}
function Oe(e) {
	K = Math.min(Math.max(e, 0), U.end);
	let t = U.moments.findIndex((e) => e.at > K);
	G = Math.max((t < 0 ? U.moments.length : t) - 1, 0), De();
}
function X(e, t) {
	let n = G + e;
	for (; t && U.moments[n] && !U.moments[n].great;) n += e;
	Y(n);
}
function Z(e, n = K) {
	let r = Math.min(Math.max((W.to - W.from) * e, t / 200), U.end * 1.02), i = Math.min(Math.max((n - W.from) / (W.to - W.from), 0), 1);
	W.from = Math.max(0, n - i * r), W.to = W.from + r, J();
}
function Q(e) {
	clearInterval(q), q = e ? setInterval(() => G >= U.moments.length - 1 ? Q(!1) : X(1, !1), ye) : void 0, V("[data-go=play]").textContent = e ? "Pause" : "Play";
}
var ke = {
	first: () => Y(0),
	back: (e) => X(-1, e),
	on: (e) => X(1, e),
	last: () => Y(U.moments.length - 1),
	in: () => Z(.5),
	out: () => Z(2),
	all: () => Z(1e400),
	play: () => Q(q === void 0)
}, Ae = {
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
z.addEventListener("click", (e) => {
	let t = e.target.closest("[data-go], [data-at], [data-moment]");
	if (!t) return;
	let { go: n, at: r, moment: i } = t.dataset;
	n !== "play" && Q(!1), n && ke[n](e.shiftKey), r && Oe(Number(r)), i && Y(Number(i));
}), document.addEventListener("keydown", (e) => {
	let t = Ae[e.key], n = e.target;
	!t || e.ctrlKey || e.metaKey || e.altKey || n.closest("select") || e.key === " " && n.closest("button, summary") || (e.preventDefault(), t !== "play" && Q(!1), ke[t](e.shiftKey));
});
for (let [e, t] of [[H.lanes, !1], [H.strip, !0]]) {
	let n = (n) => {
		let r = n.clientX - e.getBoundingClientRect().left;
		Oe(F(t ? {
			from: 0,
			to: U.end,
			width: W.width
		} : W, r));
	};
	e.addEventListener("pointerdown", (t) => {
		t.button === 0 && (Q(!1), n(t), t.pointerType === "mouse" && e.setPointerCapture(t.pointerId));
	}), e.addEventListener("pointermove", (t) => {
		e.hasPointerCapture(t.pointerId) && n(t);
	});
}
H.lanes.addEventListener("wheel", (e) => {
	e.ctrlKey && (e.preventDefault(), Z(e.deltaY > 0 ? 1.25 : .8, F(W, e.clientX - H.lanes.getBoundingClientRect().left)));
}, { passive: !1 }), z.querySelector("select")?.addEventListener("change", (e) => {
	xe(R.groups.find((t) => t.name === e.target.value));
});
var $ = re(R);
if ($) {
	let e = z.querySelector("select");
	e && (e.value = $.name), xe($), new ResizeObserver(() => W.width !== Math.max(H.lanes.clientWidth, 280) && J()).observe(H.lanes);
}
