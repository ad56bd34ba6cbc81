import { useLayoutEffect, useRef, useState } from "preact/hooks";

/** Returns a ref and the width of its element in CSS pixels, which is 0 until the first layout. */
export function useWidth<T extends HTMLElement>() {
  const ref = useRef<T>(null);
  const [width, setWidth] = useState(0);
  useLayoutEffect(() => {
    const measure = () => setWidth(ref.current?.clientWidth ?? 0);
    // Resizing an element inside its observer's callback is an error, so later changes wait for the next frame.
    const observer = new ResizeObserver(() => requestAnimationFrame(measure));
    if (ref.current) observer.observe(ref.current);
    measure();
    return () => observer.disconnect();
  }, []);
  return [ref, width] as const;
}
