// Line icons on a grid of 24 by 24.

import { h } from "../lib/dom.js";

const CIRCLE = "M12 3a9 9 0 1 0 0 18a9 9 0 0 0 0-18";
const PATHS = {
  tasks: "M3.5 7l2 2l3.5-4M3.5 17l2 2l3.5-4M13 7h8M13 17h8",
  overview: "M3 12h4l3-7l4 14l3-7h4",
  topics: "M12 3l9 5l-9 5l-9-5zM3 12.5l9 5l9-5M3 16.5l9 5l9-5",
  dead: "M3 5h18v4H3zM5 9v10h14V9M10 13h4",
  jobs: "M20 12a8 8 0 1 1-2.5-5.8M18 2.5v4h-4",
  schedules: `${CIRCLE}M12 7v5l3.5 2`,
  cluster: "M4 4h16v6H4zM4 14h16v6H4zM8 7h.01M8 17h.01",
  tokens: "M8 11a4.5 4.5 0 1 0 0 9a4.5 4.5 0 0 0 0-9M11.5 12.5L20 4M16.5 7.5l3 3",
  search: "M11 4a7 7 0 1 0 0 14a7 7 0 0 0 0-14M16 16l4.5 4.5",
  good: `${CIRCLE}M8 12.5l3 3l5-6.5`,
  info: `${CIRCLE}M12 11v5M12 8h.01`,
  warn: "M12 4l9.5 16h-19zM12 10v4M12 17h.01",
  bad: `${CIRCLE}M12 7.5v5.5M12 16.5h.01`,
};

/** @param {keyof typeof PATHS} name */
export function icon(name) {
  return h("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": "true" }, h("path", { d: PATHS[name] }));
}
