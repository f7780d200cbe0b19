// A real cluster started with `shardkv up`, with its own ports and data directory.

import { type ChildProcess, execFileSync, spawn } from 'node:child_process'
import { existsSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { createServer } from 'node:net'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'

const ROOT = resolve(import.meta.dirname, '../..')
const PYTHON = process.env.PYTHON ?? join(ROOT, '.venv/bin/python')
const READY_MS = 60_000
const STOP_MS = 20_000
const SHAPE = ['--groups', '2', '--shards', '16', '--keep-writes', 'cart/']

export const NODES = ['n1', 'n2', 'n3'] as const
export type NodeName = (typeof NODES)[number]
type TransferPhase = 'waiting' | 'rows' | 'changes'

export class Cluster {
  readonly data = mkdtempSync(join(tmpdir(), 'shardkv-web-'))
  private readonly scratch = mkdtempSync(join(tmpdir(), 'shardkv-web-scratch-'))
  private tls: NodeJS.ProcessEnv | null = null
  private up: ChildProcess | null = null
  private readonly pids = new Map<string, number>()
  private readonly restarted: ChildProcess[] = []

  private constructor(
    private readonly base: number,
    private readonly shape: readonly string[],
  ) {}

  static async founded(shape: readonly string[] = SHAPE): Promise<Cluster> {
    const cluster = new Cluster(await freePorts(), shape)
    await cluster.start()
    return cluster
  }

  /** Starts a cluster that serves TLS, with a CA and a certificate that are made as in docs/security.md. */
  static async secured(): Promise<Cluster> {
    const cluster = new Cluster(await freePorts(), SHAPE)
    const file = (name: string) => join(cluster.scratch, name)
    const issue = (name: string, ...words: string[]) => {
      const key = ['-newkey', 'ec', '-pkeyopt', 'ec_paramgen_curve:prime256v1', '-nodes', '-keyout', file(`${name}.key`)]
      execFileSync('openssl', ['req', '-x509', '-days', '90', '-subj', `/CN=${name}`, '-out', file(`${name}.crt`), ...key, ...words], { stdio: 'pipe' })
    }
    issue('ca', '-addext', 'keyUsage=critical,keyCertSign')
    issue('node', '-CA', file('ca.crt'), '-CAkey', file('ca.key'), '-addext', 'basicConstraints=critical,CA:FALSE', '-addext', 'subjectAltName=IP:127.0.0.1')
    cluster.tls = { SHARDKV_TLS_CA: file('ca.crt'), SHARDKV_TLS_CERT: file('node.crt'), SHARDKV_TLS_KEY: file('node.key') }
    await cluster.start()
    return cluster
  }

  page(name: NodeName): string {
    return `${this.tls === null ? 'http' : 'https'}://127.0.0.1:${this.base + 10 * NODES.indexOf(name) + 2}/`
  }

  /** Runs `shardkv up`, reusing the existing data directory after a stop. */
  async start(): Promise<void> {
    const shape = [...this.shape, '--base-port', String(this.base)]
    const up = this.run('up', '--data', this.data, ...(existsSync(join(this.data, 'cluster.yaml')) ? [] : shape))
    this.up = up
    let said = ''
    await new Promise<void>((ready, failed) => {
      const late = setTimeout(() => failed(new Error(`timed out waiting for the cluster: ${said}`)), READY_MS)
      up.stdout!.on('data', (piece: Buffer) => {
        said += piece.toString()
        for (const [, name, pid] of said.matchAll(/^(n\d+) client \S+ pid (\d+)$/gm)) this.pids.set(name!, Number(pid))
        if (/^ready$/m.test(said)) {
          clearTimeout(late)
          ready()
        }
      })
      up.stderr!.on('data', (piece: Buffer) => (said += piece.toString()))
      up.on('exit', (status) => failed(new Error(`shardkv up exited with status ${status}: ${said}`)))
    })
  }

  kill(name: NodeName): void {
    this.signal(name, 'SIGKILL')
  }

  signal(name: NodeName, signal: NodeJS.Signals): void {
    process.kill(this.pids.get(name)!, signal)
  }

  /** Makes shard transfers wait in a phase, and returns a function that releases them. See `hooks/sitecustomize.py`. */
  holdTransfers(phase: TransferPhase): () => void {
    const file = join(this.scratch, phase)
    writeFileSync(file, '')
    return () => rmSync(file)
  }

  /** Restarts a node with the command that `shardkv up` suggests. */
  restart(name: NodeName): void {
    const node = this.run('node', '--data', join(this.data, name))
    this.restarted.push(node)
    this.pids.set(name, node.pid!)
  }

  /** Initializes and starts a fourth node, which joins the cluster. */
  join(name: string): void {
    const data = join(this.data, name)
    const client = `127.0.0.1:${this.base + 10 * NODES.length}`
    this.command(['init', '--data', data, '--node', name, '--client', client, '--join', `127.0.0.1:${this.base}`])
    this.restarted.push(this.run('node', '--data', data))
  }

  async stop(): Promise<void> {
    await Promise.all([this.up, ...this.restarted].map(ended))
    this.up = null
    this.restarted.length = 0
  }

  async removed(): Promise<void> {
    await this.stop()
    for (const directory of [this.data, this.scratch]) rmSync(directory, { recursive: true, force: true })
  }

  /** Runs a CLI command with the credentials saved by earlier commands, and returns its output. Throws if it fails. */
  command(words: string[], typed = ''): string {
    return this.client(['-m', 'shardkv', ...words], typed)
  }

  /** Runs a Python program in which `shardkv.connect()` reaches the cluster. */
  python(program: string): void {
    this.client(['-'], program)
  }

  private client(words: string[], typed: string): string {
    const env = { ...environment(), ...this.tls, SHARDKV_ENDPOINTS: `127.0.0.1:${this.base}`, XDG_CONFIG_HOME: join(this.data, 'config') }
    return execFileSync(PYTHON, words, { cwd: ROOT, env, input: typed, stdio: 'pipe', encoding: 'utf8' })
  }

  private run(...words: string[]): ChildProcess {
    const env = { ...environment(), ...this.tls, PYTHONPATH: join(import.meta.dirname, 'hooks'), TEST_HOLDS: this.scratch }
    return spawn(PYTHON, ['-m', 'shardkv', ...words], { cwd: ROOT, env, stdio: ['ignore', 'pipe', 'pipe'] })
  }
}

function environment(): NodeJS.ProcessEnv {
  return Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith('SHARDKV_')))
}

async function ended(child: ChildProcess | null): Promise<void> {
  if (child === null || child.exitCode !== null || child.signalCode !== null) return
  await new Promise<void>((done) => {
    const late = setTimeout(() => child.kill('SIGKILL'), STOP_MS)
    child.on('exit', () => {
      clearTimeout(late)
      done()
    })
    child.kill('SIGTERM')
  })
}

/** Finds a base port for 4 nodes with 3 ports each, below the ephemeral port range. */
async function freePorts(): Promise<number> {
  for (let tries = 0; tries < 200; tries++) {
    const base = 10_000 + 100 * Math.floor(Math.random() * 210)
    const ports = [0, 1, 2, 3].flatMap((node) => [0, 1, 2].map((port) => base + 10 * node + port))
    if ((await Promise.all(ports.map(isFree))).every(Boolean)) return base
  }
  throw new Error('no free ports')
}

function isFree(port: number): Promise<boolean> {
  return new Promise((answer) => {
    const probe = createServer()
    probe.once('error', () => answer(false))
    probe.listen(port, '127.0.0.1', () => probe.close(() => answer(true)))
  })
}
