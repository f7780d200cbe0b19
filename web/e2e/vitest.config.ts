import { defineConfig } from 'vitest/config'

// Tests run sequentially, because those in one file share a cluster and inject increasingly severe faults.
export default defineConfig({
  cacheDir: '../node_modules/.vite',
  test: {
    root: import.meta.dirname,
    include: ['*.e2e.ts'],
    testTimeout: 90_000,
    hookTimeout: 90_000,
    sequence: { concurrent: false },
    fileParallelism: false,
    bail: 1,
  },
})
