"""The gate, the release check and the soak. `.ci/run` installs what they need and starts them."""
