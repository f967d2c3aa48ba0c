services:
  web:
    command: !override run ${WORD}
    environment: {PRICE: $$6}
    ports: !override ["${PORT:-9090}:80"]
    volumes: ["./logs:/log"]
  copy:
    extends: {file: sub/included.yaml, service: included}
networks:
  default: {attachable: true}
