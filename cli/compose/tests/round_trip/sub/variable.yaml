volumes:
  data: {name: "data-${A:-default}"}
