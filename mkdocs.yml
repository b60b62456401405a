# `make docs` builds the site into build/site.
site_name: raft-actors
site_description: Raft as Ray actors, with fault injection and latency analysis
site_dir: build/site
use_directory_urls: false # so that it can be read from the disk
exclude_docs: "*.py\n__pycache__/"
hooks: [docs/site/hooks.py]
extra_css: [site/style.css]
extra:
  polyfills: [search/from-disk.js] # hooks.py writes it

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  features: [navigation.footer, toc.integrate, content.code.copy]

markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # the anchors of the usual hosts

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: google
            docstring_section_style: list
            extensions: [docs/site/signatures.py]
            filters: ["!^_"]
            inherited_members: true
            members_order: source
            separate_signature: true
            show_if_no_docstring: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Home: index.md
  - quickstart.md
  - concepts.md
  - choosing.md
  - performance.md
  - Experiments:
      - raft-by-experiment.md
      - guide/faults.md
      - guide/simulation.md
      - guide/finding-bugs.md
      - guide/analysis.md
  - The store:
      - guide/keys.md
      - guide/coordination.md
      - guide/calls.md
      - guide/testing.md
      - guide/state-machine.md
  - Operations:
      - operations/deploy.md
      - operations/kubernetes.md
      - operations/recovery.md
      - operations/security.md
      - operations/troubleshooting.md
      - operations/upgrade.md
  - Add-ons:
      - addons/durable-actors.md
      - addons/entities.md
      - addons/integrations.md
  - Reference:
      - reference/configuration.md
      - reference/command-line.md
      - reference/metrics.md
      - reference/api/store.md
      - reference/api/types.md
      - reference/api/admin.md
      - reference/api/groups.md
      - reference/api/experiments.md
      - reference/api/addons.md
      - reference/api/exceptions.md
  - Internals:
      - tour.md
      - internals/architecture.md
      - internals/safety.md
      - internals/decisions.md
      - internals/formats.md
      - internals/testing.md
