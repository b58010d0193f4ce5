return value and holder()
