services:
  base: {image: worker, command: work slowly, env_file: base.env, environment: {QUEUE: all, KEPT: 1}}
