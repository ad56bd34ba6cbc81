import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { formatTier } from "../../api/overview";
import type { BlockMap, LocatePrefixResponse } from "../../api/schema";
import { clamp } from "../../lib/collections";
import { useStore } from "../../lib/store";
import { theme } from "../../lib/theme";
import { useWidth } from "../../lib/useWidth";
import { type Cell, decodeCells, describeCell, findCells, findMatch, formatSpan, type Palette } from "./cells";
import { drawCells, fitGrid, type Grid } from "./draw";

// The dashboard benchmark reads this mark.
const PAINT_MARK = "block-map-drawn";

export interface Appearance {
  palette: Palette;
  /** The search result to highlight. */
  located?: LocatePrefixResponse;
}

interface Props extends Appearance {
  map: BlockMap;
  height: number;
  /** Makes the grid interactive. */
  controls?: { select: (cell: Cell) => void; zoom: (center: number, numBlocks: number) => void };
}

function Cursor({ cell, index, grid, bounds }: { cell: Cell; index: number; grid: Grid; bounds: DOMRect }) {
  const [x, y] = [(index % grid.columns) * grid.pitch, Math.floor(index / grid.columns) * grid.pitch];
  const [left, top] = [bounds.left + x, bounds.top + y];
  const shift = (isNearEdge: boolean) => (isNearEdge ? "calc(-100% - 8px)" : `${grid.pitch + 8}px`);
  return (
    <>
      <i class="cursor" style={{ left: `${x}px`, top: `${y}px`, width: `${grid.pitch - 1}px` }} />
      <div
        class="tooltip"
        role="status"
        style={{
          left: `${left}px`,
          top: `${top}px`,
          translate: `${shift(left > innerWidth - 300)} ${shift(top > innerHeight - 180)}`,
        }}
      >
        <strong>{formatSpan(cell)}</strong>
        {describeCell(cell).map((line) => (
          <p key={line}>{line}</p>
        ))}
      </div>
    </>
  );
}

/** Draws one tier of one instance, and describes the cell under the pointer or the keyboard cursor. */
export function BlockGrid({ map, height, palette, located, controls }: Props) {
  const [container, width] = useWidth<HTMLDivElement>();
  const canvas = useRef<HTMLCanvasElement>(null);
  const [cursor, setCursor] = useState<number>();
  const [dragStart, setDragStart] = useState<number>();
  const themeName = useStore(theme);
  const cells = useMemo(() => decodeCells(map), [map]);
  const grid = fitGrid(cells.length, width, height);
  const cell = cells[cursor ?? -1];
  const anchor = cells[dragStart ?? -1];
  const dragged =
    cell && anchor && cell !== anchor
      ? { start: Math.min(cell.start, anchor.start), end: Math.max(cell.end, anchor.end) }
      : undefined;

  useLayoutEffect(() => {
    if (!canvas.current || !width) return;
    const ranges = dragged ? [dragged] : located && (findMatch(located, map.instance, map.tier)?.ranges ?? []);
    drawCells(canvas.current, grid, cells, palette, ranges && findCells(map, ranges));
    if (performance.getEntriesByName(PAINT_MARK).length === 0) performance.mark(PAINT_MARK);
  }, [cells, width, height, palette, located, themeName, dragged]);

  function findIndex({ offsetX, offsetY }: PointerEvent): number {
    const column = clamp(Math.floor(offsetX / grid.pitch), 0, grid.columns - 1);
    return clamp(Math.floor(offsetY / grid.pitch) * grid.columns + column, 0, cells.length - 1);
  }

  function startDrag(event: PointerEvent) {
    if (!controls || event.button !== 0) return;
    canvas.current?.setPointerCapture(event.pointerId);
    setCursor(findIndex(event));
    setDragStart(findIndex(event));
  }

  function finishDrag() {
    if (dragged) controls?.zoom((dragged.start + dragged.end) / 2, dragged.end - dragged.start);
    else if (anchor) controls?.select(anchor);
    setDragStart(undefined);
  }

  function leave() {
    setCursor(undefined);
    setDragStart(undefined);
  }

  function handleKey(event: KeyboardEvent) {
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    const step = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -grid.columns, ArrowDown: grid.columns }[event.key];
    const factor = { "+": 0.25, "=": 0.25, "-": 4 }[event.key];
    if (step) setCursor(cursor === undefined ? 0 : clamp(cursor + step, 0, cells.length - 1));
    else if (factor) controls?.zoom(cell?.start ?? map.start, (map.end - map.start) * factor);
    else if (event.key === "Enter" && cell) controls?.select(cell);
    else return;
    event.preventDefault();
  }

  return (
    <div class="block-grid" ref={container}>
      <canvas
        ref={canvas}
        style={{ height: `${width ? grid.height : height}px` }}
        role={controls ? "application" : "img"}
        aria-label={`${formatTier(map.tier)} of ${map.instance}`}
        tabIndex={controls && 0}
        onPointerMove={(event) => setCursor(findIndex(event))}
        onPointerDown={startDrag}
        onPointerUp={finishDrag}
        onPointerLeave={leave}
        onBlur={leave}
        onKeyDown={handleKey}
      />
      {cell && canvas.current && (
        <Cursor cell={cell} index={cursor ?? 0} grid={grid} bounds={canvas.current.getBoundingClientRect()} />
      )}
    </div>
  );
}
