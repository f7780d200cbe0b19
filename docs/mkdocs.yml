# The documentation site, which `make docs` builds with Zensical. docs/site_source.py assembles its input.
# Zensical accepts only paths below this file, so that script copies it to build/. Paths are relative to the copy.
site_name: shardkv
site_description: A sharded, Raft-replicated key/value store in Python
site_dir: docs
docs_dir: docs-source
use_directory_urls: false

theme:
  font: false  # The site loads nothing from other hosts.
  icon:
    logo: lucide/database
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

plugins:
  - search

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - mdx_truly_sane_lists  # Nested lists are indented by two spaces, as on GitHub.
  - toc:
      permalink: true
      toc_depth: 3
      # Anchors are the same as on GitHub, so one link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

nav:
  - Overview: index.md
  - Installation: installation.md
  - Getting started: first-steps.md
  - Comparison: comparison.md
  - Developer guide:
      - python.md
      - views.md
      - records.md
      - transactions.md
      - queues.md
      - app-testing.md
      - embedded.md
      - Grow into a cluster: deployment.html#growing-an-embedded-store-into-a-cluster
  - Developer reference:
      - example-service.md
      - data-model.md
      - ttl.md
      - watches.md
      - locks.md
      - files.md
  - Other clients:
      - cli.md
      - http.md
      - redis.md
  - Operator guide:
      - deployment.md
      - security.md
      - monitoring.md
      - disaster-recovery.md
      - operations.md
      - upgrading.md
  - Operator reference:
      - sizing.md
      - performance.md
      - hinted-handoff.md
  - Python API reference:
      - api/blocking.md
      - api/asyncio.md
      - api/types.md
      - api/errors.md
  - Internals:
      - architecture.md
      - design/raft.md
      - design/storage.md
      - design/commands.md
      - design/indexes.md
      - design/overload.md
      - design/migration.md
      - design/membership.md
      - design/recovery.md
      - design/backups.md
      - design/interfaces.md
      - design/deletions.md
      - design/dependencies.md
      - optimizations.md
      - testing.md
  - MIT 6.5840 labs:
      - labs.md
      - labs-interface.md
  - Project:
      - contributing.md
      - security-policy.md
      - changelog.md
