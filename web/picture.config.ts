import { defineConfig } from 'vite'

// Builds the run viewer as one script and one stylesheet, which Python inlines into a standalone HTML file.
export default defineConfig({
  publicDir: false,
  build: {
    outDir: '../simulator/page/static',
    emptyOutDir: true,
    lib: { entry: 'src/picture/main.ts', formats: ['es'], fileName: () => 'picture.js', cssFileName: 'picture' },
  },
})
