// Draws the diagrams of a page in its theme. Mermaid is large, so other pages do not load it.
/* global mermaid, path_to_root */
(() => {
  const nodes = [...document.querySelectorAll('pre.mermaid')];
  if (!nodes.length) return;
  const sources = nodes.map((it) => it.textContent);
  let drawn = '';
  const draw = () => {
    const theme = document.documentElement.matches('.ayu, .navy, .coal') ? 'dark' : 'neutral';
    if (theme === drawn) return;
    drawn = theme;
    nodes.forEach((it, index) => {
      it.textContent = sources[index];
      delete it.dataset.processed;
    });
    // Narrow, so that a phone need not shrink the text much.
    const sequence = { mirrorActors: false, width: 100, height: 44, actorMargin: 24, diagramMarginX: 8 };
    mermaid.initialize({ startOnLoad: false, theme, sequence, flowchart: { nodeSpacing: 24, rankSpacing: 36 } });
    mermaid.run({ nodes });
  };
  const script = Object.assign(document.createElement('script'), { src: `${path_to_root}mermaid.min.js` });
  script.addEventListener('load', () => {
    draw();
    new MutationObserver(draw).observe(document.documentElement, { attributeFilter: ['class'] });
  });
  document.head.append(script);
})();
