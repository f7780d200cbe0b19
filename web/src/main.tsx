import { StrictMode } from 'react'
import { createRoot } from 'react-dom/client'
import 'uplot/dist/uPlot.min.css'
import './styles.css'
import { App } from './ui/App'
import { startScheme } from './ui/scheme'
import { startHistory } from './ui/store'
import { startSession } from './ui/user'

startScheme()
startHistory()
startSession()
createRoot(document.getElementById('root')!).render(
  <StrictMode>
    <App />
  </StrictMode>,
)
