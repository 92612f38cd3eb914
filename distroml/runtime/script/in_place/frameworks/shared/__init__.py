"""What the support of several frameworks needs: loaders that repeat themselves, and the state that plain objects keep."""
