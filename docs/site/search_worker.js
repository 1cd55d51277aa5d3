// Answers the search box's queries with Lunr, whose code search.py puts before this file.

const Message = { SETUP: 0, READY: 1, QUERY: 2, RESULT: 3 };  // as in Zensical's own worker
const MAX_RESULTS = 30;
const MARKUP = /<[^>]*>|&\w+;/g;
// Users often write these terms as one word, but the manual does not.
const JOINED_PREFIX = /\b(all(?=reduce|gather)|hugging(?=face)|multi(?=gpu|host|node)|micro(?=batch))/gi;
// These pages mention most terms, but the guides explain them.
const SECONDARY = /^(reference|benchmarks|experiments|docs\/internals)\/|CHANGELOG|CONTRIBUTING/;

lunr.tokenizer.separator = /[^\p{L}\p{N}]+/u;

let sections, index;

/** Blanks out tags and entities, so that each word keeps its position in the HTML. */
function plainText(html) {
  return html.replace(MARKUP, markup => " ".repeat(markup.length));
}

/** Makes "GPUs" match "GPU", and "rematerialisation" match "rematerialization". */
function normalizeSpelling(token) {
  return token.update(word =>
    word.replace(/^([cgt]pu)s$/, "$1").replace(/(?<=\w{3})is(e[drs]?|ing|ation)$/, "iz$1"),
  );
}
lunr.Pipeline.registerFunction(normalizeSpelling, "normalizeSpelling");

function buildIndex() {
  return lunr(builder => {
    builder.pipeline.before(lunr.stemmer, normalizeSpelling);
    builder.searchPipeline.before(lunr.stemmer, normalizeSpelling);
    builder.metadataWhitelist = ["position"];
    builder.b(0.4);  // The default favors short titles too much, such as those of API entries.
    builder.field("title", { boost: 2 });
    builder.field("path", { boost: 0.3 });
    builder.field("text");
    sections.forEach(({ location, title, path, text }, id) =>
      builder.add(
        { id, title: plainText(title), path: plainText(path.join(" ")), text: plainText(text) },
        { boost: SECONDARY.test(location) ? 0.6 : 1 },
      ),
    );
  });
}

/** Returns Lunr's results, best first. A section need not contain every word. */
function search(input) {
  const text = plainText(input).replace(JOINED_PREFIX, "$& ");
  const words = lunr.tokenizer(text).filter(lunr.stopWordFilter).map(String);
  if (!words.length) return [];
  const hasMatch = clause => index.query(query => query.clause({ ...clause })).length > 0;
  const results = index.query(query => {
    for (const term of words) {
      // A word that occurs nowhere may be unfinished, or else mistyped.
      const readings = [
        { term },
        { term, wildcard: lunr.Query.wildcard.TRAILING, boost: 0.3 },
        { term, editDistance: term.length > 4 ? 1 : 0, boost: 0.3 },
      ];
      query.clause(readings.find(hasMatch) ?? { term });
    }
  });
  // A name such as make_step leads to its own entry, although the API reference is secondary.
  const name = input.trim().toLowerCase().replace(/^jdml\.(\w+\.)*/, "");
  const isNamed = ({ ref }) => plainText(sections[ref].title).trim().toLowerCase() === name;
  return results.sort((a, b) => isNamed(b) - isNamed(a));
}

/** Returns the ranges that the search box highlights in one field of a result. */
function highlights(result, field) {
  const ranges = Object.values(result.matchData.metadata)
    .flatMap(fields => fields[field]?.position ?? [])
    .map(([start, length]) => ({ start, end: start + length, value: length }))
    .sort((a, b) => a.start - b.start);
  return { field, value: { highlight: { ranges } } };
}

self.onmessage = ({ data: { type, data } }) => {
  if (type === Message.SETUP) {
    sections = data.items;
    index = buildIndex();
    self.postMessage({ type: Message.READY });
  } else if (type === Message.QUERY) {
    const items = search(data.input).slice(0, MAX_RESULTS).map(result => ({
      id: Number(result.ref),
      matches: [highlights(result, "title"), highlights(result, "text")],
    }));
    const pagination = { total: items.length };
    self.postMessage({ type: Message.RESULT, data: { items, pagination } });
  }
};
