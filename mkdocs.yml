site_name: frogzmq
site_description: A fault-tolerant, serverless torch.distributed backend for heterogeneous machines and slow links
strict: true

theme:
  name: material
  font: false
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal

hooks:
  - tools/generate/mkdocs_hooks.py

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: ["."]
          options:
            docstring_section_style: list
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_full_path: false
            show_root_heading: true
            show_source: false

markdown_extensions:
  - admonition
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

validation:
  absolute_links: warn
  anchors: warn
  omitted_files: warn
  unrecognized_links: warn

not_in_nav: |
  /repository/

nav:
  - Overview: index.md
  - tutorial.md
  - Trainers:
      - guides/programs.md
      - guides/fine-tuning.md
      - guides/large-models.md
      - guides/accelerate.md
      - guides/lightning.md
  - Guides:
      - guides/launching.md
      - guides/machines.md
      - guides/remote-launch.md
      - guides/experiments.md
      - guides/schedulers.md
      - guides/networking.md
      - guides/fault-tolerance.md
      - guides/training-loop.md
      - guides/checkpoints.md
      - guides/store.md
      - guides/low-bandwidth.md
      - guides/frameworks.md
      - guides/hardware.md
      - guides/monitoring.md
      - guides/troubleshooting.md
  - Reference:
      - reference/api.md
      - reference/cli.md
      - reference/configuration.md
      - reference/errors.md
      - reference/tuning.md
      - Training:
          - reference/team.md
          - reference/training-loop.md
          - reference/checkpoints.md
          - reference/low-bandwidth.md
          - reference/transformers.md
          - reference/online-rl.md
          - reference/lora-example.md
          - reference/accelerate.md
          - reference/lightning.md
          - reference/programs.md
          - reference/streaming.md
          - reference/merging.md
      - Jobs:
          - reference/launching.md
          - reference/schedulers.md
          - reference/remote-jobs.md
          - reference/dependencies.md
          - reference/workers.md
          - reference/machines.md
          - reference/queue.md
          - reference/store.md
          - reference/monitoring.md
          - reference/events.md
      - Backend and machines:
          - reference/torch-compatibility.md
          - reference/patches.md
          - reference/reproducibility.md
          - reference/elastic-groups.md
          - reference/networking.md
          - reference/hardware.md
      - benchmarks.md
      - glossary.md
  - Development:
      - repository/CONTRIBUTING.md
      - repository/DESIGN.md
      - development/code-layout.md
      - development/compatibility.md
      - development/protocol.md
      - development/peer.md
      - development/membership.md
      - development/transfers.md
      - development/teams.md
      - development/integrations.md
      - development/remote-launch.md
      - development/testbed.md
      - repository/SECURITY.md
      - repository/CHANGELOG.md
