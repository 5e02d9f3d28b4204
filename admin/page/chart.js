// Bar charts and sparklines in SVG. Positions are percentages, so text keeps its size at any width.

/** @import { Route, Stats } from './types.js' */
import { h } from './dom.js';

/**
 * @typedef {object} Chart
 * @property {string} name
 * @property {{name: string, look: string, value: (stats: Stats) => number | null}[]} series Drawn back to front.
 * @property {(value: number) => string} format
 * @property {(highest: number, period: string) => [size: number, name: string]} unit The unit of the vertical axis.
 *
 * @typedef {object} Timeline
 * @property {number} firstUnixMs
 * @property {number} periodMs
 * @property {Stats[]} periods
 * @property {Stats} total Shown while no period is selected.
 * @property {string} name
 */

const TIME_TICKS = 4;
const COMPACT = new Intl.NumberFormat('en', { notation: 'compact' });

/** @param {number} fraction */
const percent = (fraction) => `${(100 * fraction).toFixed(2)}%`;

/** @param {number} unixMs */
const minute = (unixMs) => new Date(unixMs).toJSON().slice(11, 16);

/**
 * The top of an axis: a round number whose half is a whole number.
 * @param {number} highest
 */
function axisTop(highest) {
  const power = 10 ** Math.floor(Math.log10(Math.max(1, highest)));
  return power * ([1, 2, 3, 4, 6, 8].find((step) => step * power >= highest && (step * power) % 2 === 0) ?? 10);
}

/**
 * @param {Timeline} timeline
 * @param {number} top
 */
function axes({ firstUnixMs, periodMs, periods }, top) {
  const values = [0, 0.5, 1].map((fraction) => {
    const y = percent(1 - fraction);
    return [h('line', { x2: '100%', y1: y, y2: y }), h('text.value', { x: -8, y, dy: 4 }, COMPACT.format(top * fraction))];
  });
  const times = periods.map((_, index) => {
    const [at, x] = [firstUnixMs + index * periodMs, percent(index / periods.length)];
    return at % (periodMs * periods.length / TIME_TICKS) === 0 &&
      [h('line', { x1: x, x2: x, y2: '103%' }), h('text', { x, y: '100%', dy: 19 }, minute(at))];
  });
  return [values, times];
}

/**
 * Event handlers that select a period by mouse, touch or keyboard.
 * @param {Route} route
 * @param {Timeline} timeline
 * @param {number} present The index from which the arrow keys move.
 */
function selecting({ memory, redraw }, { firstUnixMs, periodMs, periods }, present) {
  const last = periods.length - 1;
  /** @param {number} [index] */
  const select = (index) => {
    const at = index === undefined ? undefined : firstUnixMs + Math.max(0, Math.min(last, index)) * periodMs;
    if (at === memory.selectedUnixMs) return;
    memory.selectedUnixMs = at;
    // Removing a focused chart fires `blur` in the middle of a render.
    queueMicrotask(redraw);
  };
  /** @param {PointerEvent & {currentTarget: Element}} event */
  const point = ({ clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    select(Math.floor((clientX - left) / width * periods.length));
  };
  /** @type {Record<string, number>} */
  const moves = { ArrowLeft: -1, ArrowDown: -1, ArrowRight: 1, ArrowUp: 1, PageDown: -10, PageUp: 10, Home: -last, End: last };
  return {
    onpointerdown: point,
    onpointermove: point,
    onclick: point,
    onfocus: () => select(present),
    onblur: () => select(),
    /** @param {PointerEvent} event */
    onpointerleave(event) {
      if (event.pointerType === 'mouse' && !document.activeElement?.matches('.plot')) select();
    },
    /** @param {KeyboardEvent} event */
    onkeydown(event) {
      if (!moves[event.key] || event.altKey || event.metaKey) return;
      event.preventDefault();
      select(present + moves[event.key]);
    },
  };
}

/**
 * A chart whose legend shows the values of the selected period. A view's charts share the selection.
 * @param {Route} route
 * @param {Chart} chart
 * @param {Timeline} timeline
 */
export function barChart(route, chart, timeline) {
  const { firstUnixMs, periodMs, periods } = timeline;
  const highest = Math.max(...chart.series.flatMap(({ value }) => periods.map((stats) => value(stats) ?? 0)));
  const [unitSize, unit] = chart.unit(highest, periodMs === 60e3 ? 'minute' : `${periodMs / 60e3} minutes`);
  const top = axisTop(highest / unitSize);
  const bars = chart.series.map(({ look, value }) => h('path', {
    class: look,
    d: periods.map(value).map((height, x) => (height ? `M${x + 0.1} 1v-${Math.max(0.01, height / unitSize / top)}h.8V1z` : '')).join(''),
  }));

  const [at, last] = [Math.max(firstUnixMs, route.memory.selectedUnixMs ?? NaN), periods.length - 1];
  const index = (at - firstUnixMs) / periodMs;
  const selected = periods[index];
  const when = selected ? `${minute(at)} to ${index === last ? 'now' : minute(at + periodMs)}` : timeline.name;
  const readings = chart.series.map(({ name, look, value }) => {
    const reading = value(selected ?? timeline.total);
    return { name, look, text: reading === null ? 'none' : chart.format(reading) };
  }).reverse();
  const present = selected ? index : last;
  const slider = {
    tabindex: 0, role: 'slider', 'aria-label': chart.name, 'aria-valuemin': 0, 'aria-valuemax': last, 'aria-valuenow': present,
    'aria-valuetext': `${when}: ${readings.map(({ name, text }) => `${name} ${text}`).join(', ')}`,
  };
  return h('figure.card.chart', { key: chart.name },
    h('figcaption', h('h3', chart.name), h('span.note', unit)),
    h('p.legend', h('span.quiet', when),
      readings.map(({ name, look, text }) => h('span.reading', { class: look }, `${name} `, h('strong', text)))),
    h('div.plot', { ...slider, ...selecting(route, timeline, present) },
      h('svg', { 'aria-hidden': 'true' }, axes(timeline, top),
        h('svg', { viewBox: `0 0 ${periods.length} 1`, preserveAspectRatio: 'none' },
          bars, selected && h('rect', { x: index, width: 1, height: 1 })))));
}

/**
 * @param {number[]} values At least two.
 * @param {string} label
 */
export function sparkline(values, label) {
  const top = Math.max(1, ...values);
  const line = `M${values.map((value, x) => `${x} ${1 - value / top}`).join('L')}`;
  return h('svg.sparkline', { viewBox: `0 0 ${values.length - 1} 1`, preserveAspectRatio: 'none', role: 'img', 'aria-label': label },
    h('path.area', { d: `${line}V1H0z` }), h('path.line', { d: line }));
}
