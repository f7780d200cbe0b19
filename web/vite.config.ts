import react from '@vitejs/plugin-react'
import { defineConfig } from 'vitest/config'

// `npm run dev` proxies API requests to a running node, for example SHARDKV=http://127.0.0.1:7402.
const node = process.env.SHARDKV ?? 'http://127.0.0.1:7402'
const routes = ['/kv', '/count', '/query', '/append', '/ttl', '/files', '/copies', '/usage', '/login', '/logout', '/whoami', '/watch', '/cluster', '/events', '/readyz', '/status', '/docs', '/openapi.json']

export default defineConfig({
  plugins: [react()],
  build: {
    outDir: '../shardkv/http/static',
    emptyOutDir: true,
    modulePreload: { polyfill: false },
    assetsInlineLimit: 0, // the Content Security Policy allows only same-origin files
    chunkSizeWarningLimit: 700, // ci.sh limits the whole build to 400 kB gzipped
  },
  server: { proxy: Object.fromEntries(routes.map((route) => [route, { target: node, changeOrigin: true, headers: { origin: node } }])) },
  test: { include: ['test/**/*.test.ts'] },
})
