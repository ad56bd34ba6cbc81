import { resolveColor } from "../../lib/theme";
import type { Cell, Palette } from "./cells";

const MAX_PITCH = 44;

export interface Grid {
  columns: number;
  /** The distance between neighboring cells in CSS pixels. */
  pitch: number;
  height: number;
}

/** Arranges square cells in about `height` pixels, with a multiple of 16 in each row. */
export function fitGrid(numCells: number, width: number, height: number): Grid {
  const best = Math.max(Math.sqrt((numCells * width) / height), width / MAX_PITCH);
  const columns = 16 * Math.max(1, Math.round(best / 16));
  const pitch = width / columns;
  return { columns, pitch, height: Math.ceil(Math.ceil(numCells / columns) * pitch) };
}

/** Paints the cells. If `highlighted` is given, those cells light up and all others fade. */
export function drawCells(
  canvas: HTMLCanvasElement,
  grid: Grid,
  cells: Cell[],
  palette: Palette,
  highlighted?: Set<number>,
): void {
  const pitch = grid.pitch * devicePixelRatio;
  canvas.width = Math.round(grid.columns * pitch);
  canvas.height = Math.round(grid.height * devicePixelRatio);
  const context = canvas.getContext("2d");
  if (!context) return;
  const gap = pitch < 3 ? 0 : Math.max(1, Math.round(pitch / 10));

  let currentColor = "";
  const paint = (index: number, color: string, alpha: number) => {
    const [column, row] = [index % grid.columns, Math.floor(index / grid.columns)];
    const [x, y] = [Math.round(column * pitch), Math.round(row * pitch)];
    if (color !== currentColor) context.fillStyle = resolveColor(color);
    currentColor = color;
    context.globalAlpha = alpha;
    context.fillRect(x, y, Math.round((column + 1) * pitch) - x - gap, Math.round((row + 1) * pitch) - y - gap);
  };

  for (const [index, cell] of cells.entries()) {
    if (highlighted?.has(index)) paint(index, "match", 1);
    else if (cell.fill === 0) paint(index, "empty", 1);
    else paint(index, palette.getColor(cell), highlighted ? 0.4 : 0.45 + 0.55 * cell.fill);
  }
}
