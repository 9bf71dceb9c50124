// Builds the console. `npm run dev` serves it during development, with the API of a running node.
import { defineConfig } from 'vite';

const node = process.env.REGENT_URL?.split(',')[0] ?? 'http://127.0.0.1:8000';

export default defineConfig(({ command }) => ({
  // A proxy may serve the node below a path.
  base: command === 'build' ? './' : '/console/',
  build: {
    target: 'es2023',
    cssTarget: ['chrome123', 'firefox120', 'safari17.5'],
    // The Content Security Policy allows no inline scripts and fonts.
    assetsInlineLimit: 0,
    modulePreload: { polyfill: false },
  },
  server: { proxy: { '/api': { target: node, ws: true } } },
}));
