// A directed graph from left to right, for services and for the steps of a job.

import { Graph as LayoutGraph, layout } from "@dagrejs/dagre";
import { useMemo } from "preact/hooks";
import { follow } from "../router";
import type { Tone } from "./basics";

const BOX = { width: 148, height: 54 };
const EDGE_LABEL = { width: 104, height: 36 };
const MAX_TITLE_LENGTH = 16;
/** A wider graph scrolls instead of shrinking further. */
const MIN_SCALE = 0.7;

export interface GraphNode {
  id: string;
  title: string;
  detail: string;
  tone: Tone;
  link: string;
  selected?: boolean;
}

export interface GraphEdge {
  from: string;
  to: string;
  tone?: Tone;
  label?: [string, string];
}

interface Point {
  x: number;
  y: number;
}

/** The ids of the nodes, and for each edge the indexes of its ends and whether it has a label. */
type Shape = [ids: string[], edges: [from: number, to: number, hasLabel: boolean][]];

function arrange([ids, edges]: Shape) {
  const graph = new LayoutGraph();
  const hasLabels = edges.some((edge) => edge[2]);
  graph.setGraph({ rankdir: "LR", nodesep: 30, ranksep: hasLabels ? 52 : 80, marginx: 4, marginy: 4 });
  // Indexes instead of ids: the library uses them as property names.
  ids.forEach((_, index) => graph.setNode(`${index}`, { ...BOX }));
  for (const [from, to, hasLabel] of edges) graph.setEdge(`${from}`, `${to}`, hasLabel ? { ...EDGE_LABEL, labelpos: "c" } : {});
  layout(graph);
  return {
    size: graph.graph() as { width: number; height: number },
    nodes: ids.map((_, index) => graph.node(`${index}`) as Point),
    edges: edges.map(([from, to]) => graph.edge(`${from}`, `${to}`) as Point & { points: Point[] }),
  };
}

/** A curve through the points, with horizontal tangents. */
function curve(points: Point[]): string {
  const segment = (to: Point, index: number) => {
    const from = points[index - 1];
    const middle = from && (from.x + to.x) / 2;
    return from ? `C${middle} ${from.y} ${middle} ${to.y} ${to.x} ${to.y}` : `M${to.x} ${to.y}`;
  };
  return points.map(segment).join("");
}

function EdgeView({ edge, route, from, to }: { edge: GraphEdge; route: Point & { points: Point[] }; from: Point; to: Point }) {
  const direction = Math.sign(to.x - from.x) || 1;
  const start = { x: from.x + (direction * BOX.width) / 2, y: from.y };
  const tip = { x: to.x - (direction * BOX.width) / 2, y: to.y };
  const base = { x: tip.x - direction * 7, y: tip.y };
  // An edge bends before and after its label, not behind it.
  const widen = (point: Point) =>
    edge.label && point.x === route.x ? [-1, 1].map((side) => ({ x: point.x + (side * direction * EDGE_LABEL.width) / 2, y: point.y })) : point;
  const between = route.points.slice(1, -1);
  const bends = edge.label || between.length > 1 ? between.flatMap(widen) : [];
  return (
    <g class={`edge ${edge.tone ?? "neutral"}`}>
      <path class="line" d={curve(edge.from === edge.to ? [start, ...bends] : [start, ...bends, base])} />
      {edge.from !== edge.to && <path class="arrow" d={`M${tip.x} ${tip.y}L${base.x} ${base.y - 4}v8z`} />}
      {edge.label && (
        <g transform={`translate(${route.x} ${route.y})`}>
          <rect x={-EDGE_LABEL.width / 2} y={-EDGE_LABEL.height / 2} {...EDGE_LABEL} rx={6} />
          <text y={-3}>{edge.label[0]}</text>
          <text y={11} class="detail">{edge.label[1]}</text>
        </g>
      )}
    </g>
  );
}

function NodeView({ node, at }: { node: GraphNode; at: Point }) {
  const title = node.title.length > MAX_TITLE_LENGTH ? `${node.title.slice(0, MAX_TITLE_LENGTH - 1)}…` : node.title;
  return (
    <g transform={`translate(${at.x - BOX.width / 2} ${at.y - BOX.height / 2})`}>
      <a
        class={`node ${node.tone}`}
        href={node.link}
        aria-label={`${node.title}: ${node.detail}`}
        aria-current={node.selected}
        onClick={(event) => follow(event, node.link)}
      >
        <title>{node.title}</title>
        <rect {...BOX} rx={9} />
        <circle cx={16} cy={19} r={4} />
        <text x={27} y={23}>{title}</text>
        <text x={27} y={41} class="detail">{node.detail}</text>
      </a>
    </g>
  );
}

/** Edges with an unknown end are left out. The layout changes only with the shape of the graph. */
export function Graph({ label, nodes, edges }: { label: string; nodes: GraphNode[]; edges: GraphEdge[] }) {
  const ids = nodes.map((node) => node.id);
  const known = edges.filter((edge) => ids.includes(edge.from) && ids.includes(edge.to));
  const shape: Shape = [ids, known.map((edge) => [ids.indexOf(edge.from), ids.indexOf(edge.to), edge.label !== undefined])];
  const shapeKey = JSON.stringify(shape);
  const placed = useMemo(() => arrange(JSON.parse(shapeKey)), [shapeKey]);
  const { width, height } = placed.size;
  const placeOf = (id: string) => placed.nodes[ids.indexOf(id)] ?? { x: 0, y: 0 };
  return (
    <div class="graph">
      <svg viewBox={`0 0 ${width} ${height}`} style={{ maxWidth: `${width}px`, minWidth: `${width * MIN_SCALE}px` }} role="group" aria-label={label}>
        {known.map((edge, index) => {
          const route = placed.edges[index];
          return route && <EdgeView key={`${edge.from} ${edge.to}`} edge={edge} route={route} from={placeOf(edge.from)} to={placeOf(edge.to)} />;
        })}
        {nodes.map((node) => (
          <NodeView key={node.id} node={node} at={placeOf(node.id)} />
        ))}
      </svg>
    </div>
  );
}
