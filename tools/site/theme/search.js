// SPDX-License-Identifier: GPL-2.0-or-later
// Ranks the sections of the manual by BM25. Runs of two and three words count as terms too, so a pasted message finds
// the section that quotes it. No character is an operator, and no word is required.
"use strict";

// What differs from site to site: disks, nodes, ids, times and numbers.
const NAME = /^(\d.*|.*-\d+|.*\d{3}.*|[sv]d[a-z]\d*|p\d+|dev)$/;
// What a terminal shows around every refusal.
const FRAME = /^enforcer: |; not [a-z ]+ \(E[A-Z]+\)|Event E-\S+ enforcer explain \S+/g;
// The code that ends the line of a finding, or a code alone.
const CODE = /(?<=\[)[a-z-]+(?=(, accepted)?\])|^[a-z]+(-[a-z]+)+$/g;
// These pages use the same words, but seldom help an administrator.
const BACKGROUND = /^(?!docs\/)|^docs\/(index|architecture|design|development|verification|simulation|benchmarks|older-|monitoring\/)/;

function words(text) {
  return (text.toLowerCase().match(/\w+(?:[-.]\w+)*/g) ?? [])
    .filter(word => !NAME.test(word) || /^\d\.\d+\.\d+$/.test(word))
    .flatMap(word => word.split(/[-.]/))
    .map(word => ` ${word.replace(/(?<=...)(ing|ed|es|e|s)$/, "")} `);
}

const titles = new Map(INDEX.docs.map(each => [each.location, each.title]));
const sections = INDEX.docs.filter(each => each.location.includes("#"));
for (const section of sections) {
  section.page = section.location.split("#")[0];
  section.words = `${words(section.title).join("")}|`.repeat(4) + words(section.text).join("");
}
const meanLength = sections.reduce((sum, each) => sum + each.text.length, 0) / sections.length;

// The terms of a query, each with its count in every section.
function terms(text) {
  const all = words(text);
  const runs = [1, 2, 3].flatMap(n => all.slice(n - 1).map((_, at) => all.slice(at, at + n).join("")));
  return [...new Set(runs)].map(run => {
    const counts = sections.map(section => section.words.split(run).length - 1);
    return {run, counts, rarity: Math.log(sections.length / (counts.filter(Boolean).length || 1))};
  });
}

// The entries of the findings that a query names by their codes come first.
function ranked(wanted, codes) {
  const entries = new Set(codes.map(code => `docs/findings.html#${code}`));
  return sections.map((section, at) => {
    const damping = 0.6 + 0.15 * section.text.length / meanLength;
    const score = wanted.reduce((sum, {counts, rarity}) => sum + rarity * counts[at] / (counts[at] + damping), 0);
    return {...section, named: entries.has(section.location), score: score * (BACKGROUND.test(section.page) ? 0.6 : 1)};
  }).filter(each => each.score).sort((a, b) => b.named - a.named || b.score - a.score);
}

// The text from the sentence that fits best.
function excerpt(text, wanted) {
  const sentences = text.replaceAll("\u00b6", "").replace(/ (?=[.,:;] )/g, "").split(/(?<=\.)\s+/);
  const scores = sentences.map(each => words(each).join(""))
    .map(has => wanted.reduce((sum, {run, rarity}) => sum + has.includes(run) * rarity, 0));
  return sentences.slice(scores.indexOf(Math.max(...scores))).join(" ").replace(/^(.{260}\S*)\s.+/s, "$1 ...");
}

const query = document.getElementById("query");
const hits = document.getElementById("hits");
const add = (parent, tag, values) => parent.appendChild(Object.assign(document.createElement(tag), values));

query.oninput = () => {
  const wanted = terms(query.value.replace(FRAME, "").trim() || query.value);
  const found = ranked(wanted, query.value.trim().match(CODE) ?? []);
  hits.textContent = query.value && !found.length ? "No page has these words." : "";
  for (const {location, page, title, text} of found.slice(0, 20)) {
    add(add(hits, "h3"), "a", {href: location, textContent: [...new Set([titles.get(page), title])].join(" \u203a ")});
    add(hits, "p", {textContent: excerpt(text, wanted)});
  }
};
query.value = new URLSearchParams(location.search).get("q") ?? "";
query.oninput();
