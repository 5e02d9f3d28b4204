// Indents JSON as text, because `JSON.parse` rounds integers above 2^53.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;

/**
 * Splits a JSON object into its fields, and indents the value of each.
 * @param {string} json A valid JSON object.
 * @returns {Map<string, string>}
 */
export function indentedFields(json) {
  /** @type {string[][]} */
  const fields = [[]];
  let depth = 0;
  const newline = () => `\n${'  '.repeat(depth)}`;
  for (const token of (json.match(TOKEN) ?? []).slice(1, -1)) {
    const parts = fields[fields.length - 1];
    if (token === '{' || token === '[') {
      depth += 1;
      parts.push(token, newline());
    } else if (token === '}' || token === ']') {
      depth -= 1;
      parts.push(newline(), token);
    } else if (token !== ',') parts.push(token === ':' ? ': ' : token);
    else if (depth > 0) parts.push(token, newline());
    else fields.push([]);
  }
  return new Map(fields.filter((parts) => parts.length).map(([name, , ...value]) => [JSON.parse(name), value.join('')]));
}
